"""A full restore undoes a folder's move, whose removal of the old settings revokes nothing."""

import itertools

import pytest
from support.backup.lost_cluster import id_of

from quorepo.cluster.state.levels import LEVEL
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import FolderMove
from quorepo.internal.v1.callback_pb2 import StoredCallback
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.v1.access_pb2 import Binding, Issuer

GRANTS = [("@dev", "", "write"), ("@ops", "", "admin"), ("@qa", "sub/", "read")]


def store(lost, kind, scope, name="", record=None, **more):
    packed = record.SerializeToString() if record else b""
    lost.access(set_policy={"kind": kind, "scope": scope, "name": name, "record": packed, **more})


def callback(secret="first"):
    return StoredCallback(callback={"url": "https://ci.example"}, secret=secret, owner=b"owner")


def webhook(*scopes, url="https://ci.example"):
    return StoredWebhook(url=url, spans=[{"scope": scope} for scope in scopes])


def settle(lost, folder):
    for subject, below, role in GRANTS:
        lost.grant(subject, folder + below, role)
    store(lost, "callback", folder, record=callback())
    store(lost, "binding", "/", "ci/b", Binding(repositories=[f"{folder}app"]))


def move(lost, old, new, *, clears=True):
    def enter(stage):
        record = FolderMove(source=old, target=new, stage=f"STAGE_{stage.upper()}")
        store(lost, "folder move", new, old, record, summary=stage)

    enter("copying")
    settle(lost, new)
    enter("moving")
    store(lost, "webhook", new, "hook", webhook(old, new), moved_from=old)
    rename = {"path": f"{old}app", "new_path": f"{new}app", "repository_id": id_of("a/app")}
    assert not lost.directory.rejection(log_pb2.RenamePath(**rename))
    enter("clearing")
    if clears:
        for subject, below, _ in GRANTS:
            lost.grant(subject, old + below, "")
        store(lost, "callback", old)
    store(lost, "folder move", new, old)


@pytest.fixture
def moment(lost):
    lost.directory.apply(log_pb2.RaiseLevel(level=LEVEL))
    lost.access(set_issuer={"name": "ci", "record": Issuer(name="ci").SerializeToString()})
    lost.create("a/app")
    settle(lost, "a/")
    store(lost, "webhook", "a/", "hook", webhook())
    return lost.save()


def policies(node):
    return {row[0]: row[1:] for row in node.rows("SELECT kind, scope, record FROM policies")}


@pytest.mark.parametrize("folders", ["ab", "abc", "aba"])
def test_restore_to_before_a_folder_move_keeps_grants_and_policies_at_the_old_folder(
    lost, node, moment, folders
):
    for old, new in itertools.pairwise(folders):
        move(lost, f"{old}/", f"{new}/")
    lost.save()

    report = node.restore("--at", moment)

    assert node.rows("SELECT * FROM grants") == [(s, f"a/{at}", role) for s, at, role in GRANTS]
    assert policies(node) == {
        "binding": ("/", Binding(repositories=["a/app"]).SerializeToString()),
        "callback": ("a/", callback().SerializeToString()),
        "webhook": ("a/", webhook().SerializeToString()),
    }
    assert report["revoked"] == report["restricted"] == []


def test_changes_made_at_the_new_folder_apply_to_the_restored_old_folder(lost, node, moment):
    move(lost, "a/", "b/")
    lost.grant("@dev", "b/", "read")
    lost.grant("@ops", "b/", "")
    store(lost, "callback", "b/", record=callback("second"))
    store(lost, "webhook", "b/", "hook", webhook("a/", "b/", url="https://new.example"))
    store(lost, "binding", "/", "ci/b", Binding(repositories=["b/other"]))
    lost.save()

    node.restore("--at", moment)

    assert node.rows("SELECT * FROM grants") == [("@dev", "a/", "read"), ("@qa", "a/sub/", "read")]
    assert policies(node) == {
        "callback": ("a/", callback("second").SerializeToString()),
        "webhook": ("a/", webhook(url="https://new.example").SerializeToString()),
    }


def test_removals_after_the_move_in_either_folder_stay_in_force(lost, node, moment):
    move(lost, "a/", "b/", clears=False)
    lost.grant("@dev", "a/", "")
    store(lost, "webhook", "b/", "hook")
    lost.save()

    node.restore("--at", moment)

    assert node.rows("SELECT subject FROM grants") == [("@ops",), ("@qa",)]
    assert "webhook" not in policies(node)
