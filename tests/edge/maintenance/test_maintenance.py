"""Consolidation and prune over a core without Raft: what is merged when, retries, the API."""

import asyncio
import hashlib
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from support.edge import EdgeUnderTest
from support.git import WorkTree, clone, git
from support.grpc_api import Api, Refused, serving_api
from support.maintenance import (
    looked_after,
    optimize_elsewhere,
    packs_of,
    push_many,
    run_maintenance,
)
from support.waiting import eventually

from quorepo.rpc.edge.maintenance import consolidation
from quorepo.storage.disk.inventory import retired_packs
from quorepo.storage.errors import RepositoryNotFound, Unavailable
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance import maintenance_plan
from quorepo.v1 import ref_pb2, repository_pb2


def fsck(api: Api, path: str, tips: dict[str, str]) -> None:
    """git's own verdict on the repository's folder, with its refs written beside."""
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    folder = view.layout.repository(view.repository_id)
    lines = [f"{oid} {name}\n" for name, oid in sorted(tips.items())]
    (folder / "packed-refs").write_text("# pack-refs with: sorted\n" + "".join(lines))
    git("--git-dir", str(folder), "fsck", "--full", "--strict")


def test_optimize_merges_all_packs_into_one_without_changing_clones(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    heads = push_many(api, work, path, 7)
    before = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    outcome = run_maintenance(api, path, "optimize")
    assert (outcome.packs_before, outcome.packs_after, outcome.packs_removed) == (7, 1, 7)
    assert outcome.objects == 21
    assert outcome.objects_dropped > 0  # bases of completed thin packs
    after = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    assert after.row.counter == before.row.counter + 1
    assert outcome.revision == after.row.revision
    assert after.refs == before.refs
    assert len(after.pack_digests) == 1
    clone(api.under_test.url(path), tmp_path / "clone")
    fsck(api, path, {"refs/heads/main": heads[-1]})
    assert retired_packs(after.layout) >= set(before.pack_digests)
    # The view of the old revision still reads all its packs.
    ids = {oid for pack in before.packs.packs for oid in pack.iter_oids()}
    assert len(ids) == 21
    assert all(before.packs.get(oid) == after.packs.get(oid) for oid in ids)
    again = run_maintenance(api, path, "optimize")
    assert (again.packs_before, again.packs_removed) == (1, 0)


def test_pack_replication_in_optimize_gets_twice_the_worker_timeout(
    api: Api, work: WorkTree, path: str
) -> None:
    push_many(api, work, path, 2)
    core = api.under_test.core
    with mock.patch.object(core, "replicate_pack", wraps=core.replicate_pack) as replicate:
        run_maintenance(api, path, "optimize")
    assert replicate.call_args.args[3] == 2 * StorageLimits.worker_timeout_s


def test_push_during_optimize_is_kept_as_a_separate_pack(
    api: Api, work: WorkTree, path: str
) -> None:
    push_many(api, work, path, 4)
    core = api.under_test.core

    async def push() -> None:
        core.before_replacement = None
        await asyncio.to_thread(push_many, api, work, path, 1)

    core.before_replacement = push
    outcome = run_maintenance(api, path, "optimize")
    assert outcome.packs_removed == 4
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    assert len(view.pack_digests) == 2
    assert view.refs[b"refs/heads/main"].hex() == work.head()


def test_optimize_overtaken_by_another_retries_with_the_current_packs(
    api: Api, work: WorkTree, path: str
) -> None:
    push_many(api, work, path, 4)

    async def overtake() -> None:
        await optimize_elsewhere(api, path)
        await asyncio.to_thread(push_many, api, work, path, 1)

    api.under_test.core.before_replacement = overtake
    outcome = run_maintenance(api, path, "optimize")
    assert (outcome.packs_after, outcome.packs_removed) == (1, 2)


def test_optimize_stops_waiting_for_replicas_once_its_packs_were_replaced(
    api: Api, work: WorkTree, path: str
) -> None:
    """Their packs were replaced, and removed: they said "not yet" until the time was over."""
    push_many(api, work, path, 4)
    core = api.under_test.core

    async def overtake() -> None:
        core.before_replacement = None
        await optimize_elsewhere(api, path)
        await asyncio.Event().wait()

    core.before_replacement = overtake
    outcome = run_maintenance(api, path, "optimize")
    assert (outcome.packs_before, outcome.packs_removed) == (1, 0)


def test_optimize_without_a_leader_changes_nothing(api: Api, work: WorkTree, path: str) -> None:
    push_many(api, work, path, 3)
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    core = api.under_test.core

    async def lose() -> None:
        core.before_replacement = None
        core.has_leader = False

    core.before_replacement = lose
    try:
        with pytest.raises(Unavailable):
            run_maintenance(api, path, "optimize")
    finally:
        core.has_leader = True
    after = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    assert after.row == view.row
    assert api.under_test.uploads() == []


def test_prune_removes_what_a_forced_push_left_after_the_grace_time(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    push_many(api, work, path, 2)
    work.git("checkout", "--quiet", "--orphan", "other")
    head = work.commit("other", {"other.txt": "other\n"})
    work.git("push", "--quiet", "--force", api.under_test.url(path), "HEAD:refs/heads/main")
    kept = run_maintenance(api, path, "prune", grace_s=3600.0)
    assert kept.packs_removed == 0
    # One more push, so that log time is behind the pushes before.
    work.git("push", "--quiet", api.under_test.url(path), "HEAD:refs/heads/b")
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    outcome = run_maintenance(api, path, "prune", grace_s=0.0)
    assert outcome.packs_removed == 2  # the third holds nothing that is dead
    # commit, tree, blob of each of the first two; the other commit has its own file and the old.
    assert outcome.objects_dropped == 5
    after = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    assert after.row.prune_epoch == view.row.prune_epoch + 1
    clone(api.under_test.url(path), tmp_path / "clone")
    fsck(api, path, {"refs/heads/main": head, "refs/heads/b": head})
    # What was pruned can be pushed again, from a client that verified nothing of the new epoch.
    work.git("push", "--quiet", api.under_test.url(path), "main:refs/heads/back")
    clone(api.under_test.url(path), tmp_path / "back", "--branch=back")
    assert run_maintenance(api, path, "prune", grace_s=0.0).objects_dropped == 0


@pytest.mark.parametrize(("grace_s", "packs_removed"), [(0.0, 2), (3600.0, 0), (None, 0)])
def test_prune_grace_s_setting_is_the_default_grace_period(
    work: WorkTree, tmp_path: Path, grace_s: float | None, packs_removed: int
) -> None:
    storage = {} if grace_s is None else {"prune_grace_s": grace_s}
    with serving_api(tmp_path / "data", storage=storage) as api:
        push_many(api, work, "r", 2)
        work.git("checkout", "--quiet", "--orphan", "other")
        work.commit("other", {"other.txt": "other\n"})
        work.git("push", "--quiet", "--force", api.under_test.url("r"), "HEAD:refs/heads/main")
        # One more push, so that log time is behind the pushes before.
        work.git("push", "--quiet", api.under_test.url("r"), "HEAD:refs/heads/b")
        request = repository_pb2.PruneRepositoryRequest(path="r")
        answer = api.call(api.repositories.PruneRepository, request)
        assert answer.change.packs_removed == packs_removed
        # What the request says goes before it.
        request = repository_pb2.PruneRepositoryRequest(path="r", grace_s=0.0)
        answer = api.call(api.repositories.PruneRepository, request)
        assert answer.change.packs_removed == 2 - packs_removed


def test_push_verified_before_a_prune_is_verified_again(
    api: Api, work: WorkTree, path: str
) -> None:
    """The client sent its pack: what was pruned meanwhile comes back with it."""
    heads = push_many(api, work, path, 1)
    work.git("checkout", "--quiet", "--orphan", "other")
    work.commit("other", {"file.txt": "other\n"})
    work.git("push", "--quiet", "--force", api.under_test.url(path), "HEAD:refs/heads/main")
    work.git("push", "--quiet", api.under_test.url(path), "HEAD:refs/heads/b")
    core = api.under_test.core
    core.hold = asyncio.Event()
    core.holding.clear()

    async def push() -> int:
        process = await asyncio.create_subprocess_exec(
            "git", "push", api.under_test.url(path), f"{heads[0]}:refs/heads/back",
            cwd=work.path, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
        )  # fmt: skip
        await process.communicate()
        assert process.returncode is not None
        return process.returncode

    future = asyncio.run_coroutine_threadsafe(push(), api.under_test.loop)
    eventually(core.holding.is_set, what="the push is about to be ordered")
    hold, core.hold = core.hold, None
    assert run_maintenance(api, path, "prune", grace_s=0.0).objects_dropped == 3
    api.under_test.loop.call_soon_threadsafe(hold.set)
    assert future.result(30) == 0
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    assert view.refs[b"refs/heads/back"].hex() == heads[0]
    assert bytes.fromhex(heads[0]) in view.packs


def test_optimize_and_prune_rpcs_work_and_reject_invalid_requests(
    api: Api, work: WorkTree, path: str
) -> None:
    push_many(api, work, path, 3)
    answer = api.call(
        api.repositories.OptimizeRepository, repository_pb2.OptimizeRepositoryRequest(path=path)
    )
    assert (answer.change.packs_before, answer.change.packs_after) == (3, 1)
    found = api.call(api.repositories.GetRepository, repository_pb2.GetRepositoryRequest(path=path))
    assert found.repository.revision == answer.revision
    answer = api.call(
        api.repositories.PruneRepository, repository_pb2.PruneRepositoryRequest(path=path)
    )
    assert answer.change.packs_removed == 0
    for request in (
        repository_pb2.PruneRepositoryRequest(path=path, grace_s=-1),
        repository_pb2.PruneRepositoryRequest(path=path, grace_s=float("nan")),
    ):
        refused = api.refused(api.repositories.PruneRepository, request)
        assert refused.code == "INVALID_ARGUMENT"
    missing = repository_pb2.OptimizeRepositoryRequest(path="not/there")
    assert api.refused(api.repositories.OptimizeRepository, missing).code == "NOT_FOUND"


def test_leader_consolidates_packs_automatically(tmp_path: Path) -> None:
    with looked_after(tmp_path, packs_max=5) as server:
        work = WorkTree(tmp_path / "work")
        for number in range(9):
            work.commit(f"{number}")
            work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
        eventually(lambda: len(packs_of(server)) <= 5, timeout_s=60, what="consolidated")
        replaced = [c for c in server.core.commands if c.WhichOneof("kind") == "replace_packs"]
        assert {c.actor for c in replaced} == {"node:n1"}
        text = server.edge.base.metrics.text().decode()
        assert 'quorepo_upkeep_runs_total{kind="consolidate",result="done"}' in text


@pytest.mark.parametrize(("part", "merged"), [(0.3, True), (1.0, False)])
def test_packs_with_duplicate_objects_are_merged_before_the_pack_limit(
    tmp_path: Path, part: float, merged: bool, monkeypatch
) -> None:
    """A thin pack is stored with the bases of its deltas."""
    monkeypatch.setattr(
        "quorepo.rpc.edge.maintenance.due_repositories._REPEATED_FRACTION_MAX", part
    )
    work = WorkTree(tmp_path / "work")
    lines = [hashlib.sha256(b"%d" % number).hexdigest() + "\n" for number in range(300)]
    with looked_after(tmp_path, packs_max=12) as server:
        for number in range(9):
            lines[number * 30] = f"changed in {number}\n"
            work.commit(f"{number}", {"text.txt": "".join(lines)})
            work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
        if merged:
            eventually(lambda: len(packs_of(server)) < 8, timeout_s=60, what="consolidated")
            return
        # By the time that another one is merged this one was looked at.
        for number in range(13):
            work.commit(f"of another {number}")
            work.git("push", "--quiet", server.url("s"), "HEAD:refs/heads/main")
        eventually(lambda: len(packs_of(server, "s")) <= 12, timeout_s=60, what="the other one")
        assert len(packs_of(server)) == 9


def test_a_large_pack_is_left_alone_by_automatic_runs(tmp_path: Path) -> None:
    """storage.consolidation_bytes_max"""
    work = WorkTree(tmp_path / "work")
    with looked_after(tmp_path, packs_max=5, consolidation_bytes_max=30_000) as server:
        noise = "".join(hashlib.sha256(b"%d" % n).hexdigest() + "\n" for n in range(2000))
        work.commit("large", {"large.txt": noise})
        work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
        [large] = packs_of(server)
        for number in range(9):
            work.commit(f"{number}")
            work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
        eventually(lambda: len(packs_of(server)) <= 5, timeout_s=60, what="consolidated")
        assert large in packs_of(server)


def test_automatic_runs_merge_small_packs_and_not_the_large_one_below_them(
    tmp_path: Path,
) -> None:
    """Objects decide: an old repository is not copied again for a few pushes."""
    work = WorkTree(tmp_path / "work")
    with looked_after(tmp_path, packs_max=5) as server:
        work.commit("base", {f"{number}.txt": f"{number}\n" for number in range(300)})
        work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
        [base] = packs_of(server)
        for number in range(9):
            work.commit(f"{number}", {"new/file.txt": f"{number}\n"})
            work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
        eventually(lambda: len(packs_of(server)) <= 5, timeout_s=60, what="consolidated")
        assert base in packs_of(server)


@pytest.fixture
def never_searched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EdgeUnderTest]:
    """A leader that follows the changes, and whose first search is an hour away."""
    monkeypatch.setattr(consolidation, "_POLLS", 10**6)
    with looked_after(tmp_path, packs_max=3, consolidation_interval_s=3600.0) as server:
        yield server


def push_to(server: EdgeUnderTest, work: WorkTree, path: str, count: int) -> None:
    for number in range(count):
        work.commit(f"{number}")
        work.git("push", "--quiet", server.url(path), "HEAD:refs/heads/main")


@pytest.mark.parametrize("kind", ["optimize", "prune"])
def test_small_pack_merges_proceed_while_a_long_maintenance_run_hangs(
    never_searched: EdgeUnderTest, work: WorkTree, tmp_path: Path, kind: str
) -> None:
    """Those of another repository, and the new packs of the long run's own repository."""
    server, edge = never_searched, never_searched.edge
    work.commit("dead", {"dead.txt": "dead\n"})
    work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/main")
    work.git("commit", "--quiet", "--amend", "--message=alive")
    work.git("push", "--quiet", "--force", server.url("r"), "HEAD:refs/heads/main")
    push_to(server, work, "r", 1)
    hangs, goes_on = threading.Event(), asyncio.Event()

    async def hang() -> None:
        server.core.before_replacement = None
        hangs.set()
        await goes_on.wait()

    server.core.before_replacement = hang
    arguments = {"grace_s": 0.0} if kind == "prune" else {}
    run = getattr(edge.maintenance.consolidation, kind)(
        "r", edge.base.origins.new("admin"), **arguments
    )
    long_run = asyncio.run_coroutine_threadsafe(run, server.loop)
    assert hangs.wait(60)
    taken = set(edge.maintenance.pack_switch.taken)
    push_to(server, work, "r", 4)
    push_to(server, work, "s", 4)
    eventually(lambda: len(set(packs_of(server)) - taken) <= 3, timeout_s=60, what="its own")
    eventually(lambda: len(packs_of(server, "s")) <= 3, timeout_s=60, what="another")
    assert taken <= set(packs_of(server))
    server.loop.call_soon_threadsafe(goes_on.set)
    assert long_run.result(60).packs_removed
    assert "quorepo_upkeep_retries_total{" not in edge.base.metrics.text().decode()
    clone(server.url("r"), tmp_path / "clone")


def test_large_pack_merge_waits_for_running_maintenance_and_shows_in_a_metric(
    never_searched: EdgeUnderTest, work: WorkTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = never_searched
    monkeypatch.setattr(consolidation, "SHORT", maintenance_plan.RewriteLimit(1))

    def shows(count: int) -> bool:
        return (
            f"\nquorepo_upkeep_packs_waiting {count}.0" in server.edge.base.metrics.text().decode()
        )

    lock = server.edge.maintenance.pack_switch.lock
    server.do(lock.acquire())
    push_to(server, work, "r", 5)
    eventually(lambda: shows(2), timeout_s=60, what="two packs wait")
    server.loop.call_soon_threadsafe(lock.release)
    eventually(lambda: len(packs_of(server)) <= 3 and shows(0), timeout_s=60, what="merged")


def test_more_packs_than_fit_one_log_entry_are_merged_in_steps(
    api: Api, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance_plan, "RUN_PACKS_MAX", 3)
    push_many(api, work, path, 6)
    outcome = run_maintenance(api, path, "optimize")
    assert (outcome.packs_before, outcome.packs_after, outcome.objects) == (6, 1, 18)
    steps = [len(command.replace_packs.removed) for command in api.under_test.core.commands[-3:]]
    assert steps == [3, 3, 2]


def test_ref_to_an_object_that_is_pruned_meanwhile_is_refused(
    api: Api, work: WorkTree, path: str
) -> None:
    """It was there when it was verified, and is not when the transaction is applied."""
    heads = push_many(api, work, path, 1)
    work.git("checkout", "--quiet", "--orphan", "other")
    work.commit("other", {"file.txt": "other\n"})
    work.git("push", "--quiet", "--force", api.under_test.url(path), "HEAD:refs/heads/main")
    work.git("push", "--quiet", api.under_test.url(path), "HEAD:refs/heads/b")
    core = api.under_test.core
    core.hold = asyncio.Event()
    core.holding.clear()
    refused: list[Refused] = []
    request = ref_pb2.UpdateRefsRequest(
        repository=path,
        updates=[ref_pb2.RefUpdate(name=b"refs/heads/back", new_oid=heads[0], any_old=True)],
    )
    asking = threading.Thread(
        target=lambda: refused.append(api.refused(api.refs.UpdateRefs, request))
    )
    asking.start()
    eventually(core.holding.is_set, what="the update is about to be ordered")
    hold, core.hold = core.hold, None
    assert run_maintenance(api, path, "prune", grace_s=0.0).objects_dropped == 3
    api.under_test.loop.call_soon_threadsafe(hold.set)
    asking.join()
    assert len(refused) == 1
    assert heads[0] in refused[0].text
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    assert b"refs/heads/back" not in view.refs


@pytest.mark.parametrize("error", [RepositoryNotFound("old"), Unavailable("no leader")])
def test_failed_pack_consolidation_backs_off_and_warns_unless_its_repository_has_moved(
    api, work, path, caplog, error
):
    push_many(api, work, path, 1)
    edge = api.under_test.edge
    repository_id = api.under_test.do(edge.replica.reads.open(path)).repository_id
    run = mock.AsyncMock(side_effect=error)

    for _ in range(2):
        api.under_test.do(
            edge.maintenance.consolidation._run_with_backoff(repository_id, "short", run)
        )

    assert run.await_count == 1  # it pauses in either case
    warnings = [one.msg for one in caplog.records if one.levelname == "WARNING"]
    assert ("repository not consolidated" in warnings) == isinstance(error, Unavailable)
