"""A whole restore completes or undoes what its moment cuts in two."""

import uuid

import pytest
from support.backup.lost_cluster import id_of
from support.state.state_log import transaction, update

from quorepo.cluster.state.path_answer import PathAnswer
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.reads.stored_results import STAGING_PREFIX
from quorepo.storage.processes.logs import request_text


def mended(report):
    return {one["path"]: one["what"] for one in report["mended"]}


def test_half_done_creations_and_forks_are_completed_or_undone(lost, node):
    lost.create("source")
    lost.reserve("reserved")
    lost.push("nameless")
    lost.storage.apply(
        log_pb2.ForkRepository(repository_id=id_of("fork"), source_id=id_of("source"))
    )
    lost.grant("@anyone", "/", "read")
    moment = lost.save()
    lost.reserve("fork")
    lost.save()
    found = f"lost-and-found/{id_of('nameless')}"
    assert mended(node.restore("--at", moment)) == {
        "reserved": "creation undone",
        "fork": "creation completed",
        found: "creation completed, but its path is unknown",
    }
    assert set(node.paths()) == {"source", "fork", found}
    assert ("@anyone", id_of("nameless"), "none") in node.rows("SELECT * FROM grants")


def test_half_done_deletion_is_completed_or_undone_even_if_its_path_was_reused(lost, node):
    for path in ("deleted", "released", "taken", "other"):
        lost.create(path)
    lost.grant("@team", "released", "none")
    lost.delete("deleted")
    lost.release("released")
    lost.release("taken")
    lost.directory.apply(
        log_pb2.RenamePath(path="other", new_path="taken", repository_id=id_of("other"))
    )
    lost.save()
    assert mended(node.restore()) == {
        "deleted": "stays deleted",
        "released": "deletion undone",
        f"lost-and-found/{id_of('taken')}": "deletion undone, but taken is taken",
    }
    assert node.paths()["taken"] == id_of("other")
    assert node.rows("SELECT * FROM grants") == [("@team", id_of("released"), "none")]


def test_half_done_deletion_is_undone_even_if_no_access_change_was_ever_recorded(lost, node):
    lost.create("app")
    lost.release("app")
    lost.save()
    assert mended(node.restore()) == {"app": "deletion undone"}


def test_half_done_undeletions_are_completed_or_undone(lost, node):
    for path in ("revived", "reserved"):
        lost.create(path)
        lost.grant("@team", path, "write")
        lost.delete(path)
        lost.release(path)
    lost.storage.apply(log_pb2.UndeleteRepository(repository_id=id_of("revived")))
    lost.reserve("reserved", tombstone=9)
    lost.save()
    assert mended(node.restore()) == {
        "revived": "undeletion completed",
        "reserved": "stays deleted",
    }
    assert set(node.paths()) == {"revived"}
    assert node.rows("SELECT * FROM grants") == node.rows("SELECT * FROM buried") == []


@pytest.mark.parametrize("is_filled", [False, True])
@pytest.mark.parametrize("step", ["nothing", "reserved", "renamed"])
def test_half_done_import_is_restored_completely_or_not_at_all(lost, node, step, is_filled):
    hidden = f"{STAGING_PREFIX}{request_text(uuid.uuid4().bytes)}-0123abcd"
    if step != "nothing":
        lost.reserve(hidden if step == "reserved" else "big", "big")
    for number, filled in enumerate([False, is_filled], 1):
        part = transaction(update(f"refs/heads/b{number}", number), repository_id=id_of("big"))
        part.answer = PathAnswer("big", is_staged=True, is_filled=filled).encode()
        lost.storage.apply(part)
    lost.save()
    node.restore()
    assert set(node.paths()) == ({"big"} if is_filled else set())
    if is_filled and step == "reserved":  # watchers get both parts when it has its path
        assert node.rows("SELECT tombstone, new_path FROM path_changes") == [(3, "big")]


def test_restore_lowers_the_log_index_that_a_rename_waits_for_if_that_entry_was_lost(lost, node):
    lost.directory.apply(log_pb2.RaiseLevel(level=7))
    lost.create("a")
    rename = log_pb2.RenamePath(path="a", new_path="b", repository_id=id_of("a"), after_index=999)
    lost.directory.apply(rename)
    lost.save()
    node.restore()
    assert node.rows("SELECT after_index < 99 FROM path_changes") == [(1,)]
    assert node.rows("SELECT * FROM old_paths") == [("a", id_of("a"))]


def test_undeletion_or_fork_completed_by_a_restore_grants_no_extra_access(lost, node):
    lost.create("app")
    for group, role in (("@barred", "none"), ("@lowered", "read"), ("@raised", "admin")):
        lost.grant(group, "/", "write")
        lost.grant(group, "app", role)
    lost.delete("app")
    lost.release("app")
    lost.storage.apply(log_pb2.UndeleteRepository(repository_id=id_of("app")))
    part = transaction(update("refs/heads/main", 1), repository_id=id_of("fork"))
    part.answer = PathAnswer("fork", source=(1, 1), is_staged=True, is_filled=True).encode()
    lost.storage.apply(part)
    lost.save()
    node.restore()
    assert set(node.paths()) == {"app", f"lost-and-found/{id_of('fork')}"}
    own = {row[0]: row[2] for row in node.rows("SELECT * FROM grants") if row[1] == id_of("app")}
    assert own == {"@barred": "none", "@lowered": "read"}


def test_half_done_fork_or_undeletion_keeps_its_access_restrictions(lost, node):
    def fork(path, source):
        lost.reserve(path)
        body = log_pb2.ForkRepository(repository_id=id_of(path), source_id=id_of(source))
        assert not lost.storage.rejection(body)

    for group in ("@barred", "@lowered"):
        lost.grant(group, "/", "write")
    for path in ("app", "undeleted", "pushed", "old"):
        lost.create(path)
    fork("earlier", "app")
    for path in ("app", "undeleted", "pushed", "old"):
        lost.grant("@barred", path, "none")
        lost.grant("@lowered", path, "read")
    fork("lifted", "app")
    lost.grant("@barred", "lifted", "none")
    lost.grant("@barred", "lifted", "")
    for path in ("undeleted", "pushed"):
        lost.delete(path)
        lost.release(path)
    fork("fork", "app")
    fork("fork-of-fork", "fork")
    lost.reserve("undeleted", tombstone=2)
    assert not lost.storage.rejection(log_pb2.UndeleteRepository(repository_id=id_of("undeleted")))
    lost.reserve("pushed", "again")
    lost.push("again")
    move = log_pb2.RenamePath(path="old", new_path="moved", repository_id=id_of("old"))
    assert not lost.directory.rejection(move)
    lost.reserve("old", "from an old clone")
    lost.push("from an old clone")
    lost.reserve(f".importing/{'0' * 32}-00000000", "separate")
    part = transaction(update("refs/heads/main", 1), repository_id=id_of("separate"))
    part.answer = PathAnswer("separate", source=(1, 1), is_staged=True, is_filled=True).encode()
    lost.storage.apply(part)
    lost.save()
    node.restore()
    rows = node.rows("SELECT path, role FROM paths JOIN grants ON scope = repository_id")
    closed = "app", "fork", "fork-of-fork", "pushed", "undeleted", "old", "moved"
    assert set(rows) == {
        *((path, "none") for path in (*closed, f"lost-and-found/{id_of('separate')}")),
        *((path, "read") for path in ("app", "undeleted", "moved")),
    }
