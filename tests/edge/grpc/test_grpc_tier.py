"""TierService on one edge: rights, refusals and races. tests/system/cluster/tier has real nodes."""

import asyncio
import math
import socket

import pytest
from support.access import add_user, unique
from support.cli import runner
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.pages import Browser

import quorepo
from quorepo import errors
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.errors import Rejected
from quorepo.v1 import tier_pb2


@pytest.fixture(scope="module")
def tiered(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tiered")
    with serving_api(folder / "data", tier={"url": (folder / "tier").as_uri()}) as api:
        with client_of(api) as client:
            assert client.tier.enable().enabled
        yield api


@pytest.fixture
def admin(tiered):
    with client_of(tiered) as client:
        yield client


@pytest.fixture
def app(tiered, tmp_path):
    """The path of a repository with one pack, and a function that pushes another."""
    path, work = unique("app"), WorkTree(tmp_path / "work")

    def push():
        work.commit(unique("change"), {"name": unique("text")})
        work.git("push", tiered.under_test.url(path), "main")

    push()
    return path, push


def client_of(api, token=TOKEN, **options):
    return quorepo.Client(str(api.under_test.edge.config.listen.grpc), token=token, **options)


def test_enabling_the_tier_without_tier_url_is_refused_with_the_cause(api, tmp_path):
    with client_of(api) as client:
        client.repositories.create("plain")
        assert not client.tier.status().enabled
        assert client.cluster.status().tier is None
        with pytest.raises(errors.ApiError, match=r"n1 has no tier\.url") as refused:
            client.tier.enable()
        assert refused.value.code == "FAILED_PRECONDITION"
        with pytest.raises(errors.ApiError, match="not enabled"):
            client.tier.evict("plain")


def test_only_a_root_admin_may_enable_the_tier_and_evict(tiered, app):
    for user in (add_user(tiered, "write"), add_user(tiered, "admin", app[0])):
        with client_of(tiered, user.token) as client:
            for call in (client.tier.enable, lambda: client.tier.evict(app[0])):
                with pytest.raises(errors.PermissionDenied):
                    call()


def test_releasing_tier_files_is_refused_while_deletion_is_paused(tiered, admin, monkeypatch):
    server = tiered.under_test
    place = admin.call(tier_pb2.ListTierFilesRequest()).place
    request = tier_pb2.ReleaseTierFilesRequest(tier_id=place.tier_id, cluster_id=place.cluster_id)
    admin.call(request)
    monkeypatch.setattr(server.core, "condition", core_pb2.CoreCondition(deletion_pause_s=60))
    with pytest.raises(errors.ApiError, match="deletion is paused"):
        admin.call(request)


def test_evicting_a_missing_or_invalid_repository_path_is_refused(admin, app):
    with pytest.raises(errors.NotFound):
        admin.tier.evict("absent")
    for path in ("", "../up"):
        with pytest.raises(errors.InvalidArgument):
            admin.tier.evict(path)


def test_eviction_error_names_the_pack_that_cannot_be_stored_in_the_tier(
    tiered, admin, app, monkeypatch
):
    async def store_nothing(request, timeout_s):
        return log_pb2.Stored()

    monkeypatch.setattr(tiered.under_test.core, "store", store_nothing)
    with pytest.raises(errors.Unavailable, match=r"n1 cannot store pack [0-9a-f]{64}"):
        admin.tier.evict(app[0])


def test_file_is_uploaded_again_if_the_tier_epoch_changed_meanwhile(
    tiered, admin, app, monkeypatch
):
    core, epochs = tiered.under_test.core, [99]

    async def store(request, timeout_s):
        stored = await core.tier.store(request, timeout_s)
        stored.epoch = epochs.pop() if epochs else stored.epoch
        return stored

    monkeypatch.setattr(core, "store", store)
    before = admin.tier.status().stored_files
    admin.tier.evict(app[0])
    assert admin.tier.status().stored_files == before + 1


def test_a_push_during_the_eviction_is_stored_too(tiered, admin, app, monkeypatch):
    core, pushes = tiered.under_test.core, [app[1]]

    async def evict(request, timeout_s):
        if pushes:
            await asyncio.to_thread(pushes.pop())
        waiting = await core.tier.store(request, timeout_s)
        return core_pb2.CoreEvictResponse(why_kept="not stored yet" if waiting.names else "")

    monkeypatch.setattr(core, "evict", evict)
    before = admin.tier.status().stored_files
    admin.tier.evict(app[0], timeout_s=30)
    assert admin.tier.status().stored_files == before + 2


def test_eviction_fails_if_a_node_keeps_files_in_use(tiered, admin, app, monkeypatch, tmp_path):
    async def evict(request, timeout_s):
        return core_pb2.CoreEvictResponse(why_kept="it is in use")

    monkeypatch.setattr(tiered.under_test.core, "evict", evict)
    monkeypatch.setattr("quorepo.rpc.edge.grpc.services.cluster.tier_service._FREEING_S", 0.0)
    with pytest.raises(errors.Unavailable, match="n1 keeps files of the repository: it is in use"):
        admin.tier.evict(app[0])

    run = runner(tmp_path, str(tiered.under_test.edge.config.listen.grpc))
    failed = run("tier", "evict", app[0], "--yes", QUOREPO_TOKEN=TOKEN)
    assert failed.exit_code == 3
    assert "it is in use; some files may have been uploaded or freed" in failed.stderr
    assert "nothing was changed" not in failed.stderr


def test_an_eviction_that_reaches_no_node_has_changed_nothing(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        run = runner(tmp_path, f"127.0.0.1:{closed.getsockname()[1]}")
        failed = run("tier", "evict", "app", "--yes", "--timeout=0.5")
    assert "nothing was changed" in failed.stderr


def test_failed_tier_refill_admits_that_it_already_marked_the_store_as_the_tier(
    tiered, monkeypatch, tmp_path
):
    async def propose(*arguments):
        raise Rejected("refused")

    monkeypatch.setattr(tiered.under_test.core, "propose", propose)
    # This check needs a cluster id, which a single edge lacks.
    monkeypatch.setattr("quorepo.cluster.tier.expiry.refuse_outdated", lambda *_: None)
    run = runner(tmp_path, str(tiered.under_test.edge.config.listen.grpc))
    failed = run("tier", "refill", "--yes", "--from", str(tmp_path), QUOREPO_TOKEN=TOKEN)
    assert "the store is already marked as the tier" in failed.stderr
    assert "nothing was changed" not in failed.stderr


def test_tier_status_names_repositories_with_lost_files_only_to_an_admin(
    tiered, admin, app, monkeypatch
):
    core, ids = tiered.under_test.core, [admin.repositories.get(app[0]).repository_id, "gone"]
    plain = core.status

    async def status(*arguments, **options):
        told = await plain(*arguments, **options)
        check = {"lost_files": 1, "lost": [{"repository_ids": ids}]}
        report = {"check": check, "problems": [{"what": "fails", "detail": "s3://hidden"}]}
        told.views.add(node="n1", groups=[{}], tier={"report": report})
        return told

    monkeypatch.setattr(core, "status", status)
    assert admin.tier.status().lost_repositories == (app[0], "gone")
    assert "hidden" in str(admin.tier.status())
    with client_of(tiered, add_user(tiered, "read").token) as reader:
        assert reader.tier.status().lost_files == 1
        told = f"{reader.tier.status()} {reader.cluster.status()}"
    assert [word for word in (app[0], "hidden") if word in told] == []


def test_a_deleted_repository_with_lost_files_is_named_by_path_and_id(
    tiered, admin, app, monkeypatch
):
    core, repository_id = tiered.under_test.core, admin.repositories.get(app[0]).repository_id
    plain = core.status

    async def status(*arguments, **options):
        told = await plain(*arguments, **options)
        check = {"lost_files": 1, "lost": [{"name": b"x", "repository_ids": [repository_id]}]}
        for node in ("n1", "n2"):
            told.views.add(node=node, groups=[{}], tier={"report": {"check": check}})
        return told

    admin.repositories.delete(app[0])
    monkeypatch.setattr(core, "status", status)
    told = admin.tier.status()
    assert told.lost_repositories == (f"{app[0]} (deleted, {repository_id})",)
    assert (told.lost_files, [one.kind for one in told.problems].count("tier_lost")) == (1, 1)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ({"problem": "down"}, "cold storage is unavailable: down; try again"),
        ({"problem": "none", "lost_names": [b"x"]}, "are lost: none; tell the operator"),
        ({"is_slow": True}, "still loading from cold storage"),
    ],
)
def test_client_gets_the_cause_of_a_failed_load_from_the_tier(
    tiered, admin, app, monkeypatch, fault, cause
):
    tier = tiered.under_test.core.tier
    admin.tier.evict(app[0])
    for name, value in fault.items():
        monkeypatch.setattr(tier, name, value)
    tier.requests.clear()
    if tier.is_slow:  # the node answers early, and the client has no time for another attempt
        monkeypatch.setattr("quorepo.rpc.edge.reads.loads._PATIENCE", 0.005)
        monkeypatch.setattr("quorepo.rpc.client.attempts._DELAY_S_MAX", math.inf)
    with client_of(tiered) as client, pytest.raises(errors.Unavailable, match=cause):
        client.commits.get(app[0], "main")
    assert tier.is_slow or len(tier.requests) == 1


def test_the_cluster_page_shows_the_tier_and_calls_the_disk_a_cache(tiered, api):
    for edge, has_tier in ((tiered.under_test, True), (api.under_test, False)):
        edge.do(edge.edge.health.health_watch.check())
        text = Browser(edge.address).sign_in(TOKEN).get("/-/cluster").text
        assert ("Backlog" in text, "Disk (cache)" in text) == (has_tier, has_tier)
