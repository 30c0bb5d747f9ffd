"""Prune in a repository that is pushed to: nothing that is needed goes, and it comes to its end."""

import asyncio
import random
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from support.access import delete, undelete
from support.edge import EdgeUnderTest
from support.git import WorkTree, clone, git
from support.grpc_api import Api, serving_api
from support.maintenance import (
    looked_after,
    optimize_elsewhere,
    packs_of,
    push_many,
    run_maintenance,
)
from support.repositories.packing import git_bytes
from support.waiting import eventually

from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.edge.maintenance.history_cuts import HistoryWasCut
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin
from quorepo.storage.errors import NotFound, Unavailable
from quorepo.v1.repository_pb2 import ForkRepositoryRequest

DAY_S = 86_400


def force_away(api: Api | EdgeUnderTest, work: WorkTree, path: str, size: int = 0) -> str:
    """Pushes a commit that nothing leads to afterwards; returns its id. Log time is beyond it."""
    url = api.url(path) if isinstance(api, EdgeUnderTest) else api.under_test.url(path)
    gone = work.commit("gone", {"gone.txt": "gone\n", "noise": noise(size, 7)})
    work.git("push", "--quiet", url, "HEAD:refs/heads/main")
    work.git("checkout", "--quiet", "--orphan", "other")
    work.git("rm", "--quiet", "-rf", ".")
    work.commit("kept", {"kept.txt": noise(500, 3)})
    work.git("push", "--quiet", "--force", url, "HEAD:refs/heads/main")
    work.git("push", "--quiet", url, "HEAD:refs/heads/second")
    return gone


def noise(size: int, seed: int) -> str:
    return random.Random(seed).randbytes(size).hex()


def view_of(api: Api, path: str) -> RepositoryView:
    view: RepositoryView = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    return view


def metrics(server: EdgeUnderTest) -> str:
    return server.edge.base.metrics.text().decode()


def test_concurrent_pushes_make_a_prune_retry_without_rebuilding_its_pack(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    gone = force_away(api, work, path)
    core, overtaken = api.under_test.core, 0
    core.checked.outcomes.clear()
    core.replicated.clear()

    async def push() -> None:
        nonlocal overtaken
        assert api.under_test.edge.maintenance.pack_switch.running == [("prune", path)]
        if overtaken < 5:
            overtaken += 1
            await asyncio.to_thread(push_many, api, work, path, 1)

    core.before_prune = push
    try:
        outcome = run_maintenance(api, path, "prune", grace_s=0.0)
    finally:
        core.before_prune = None
    assert outcome.objects_dropped > 0
    assert api.under_test.edge.maintenance.pack_switch.running == []
    # The pack went to the replicas once; one check of everything, one look at what came since. The
    # first attempt is for the revision that was checked.
    assert len(core.replicated) == 1
    assert core.checked.outcomes == ["passed", *["stale"] * 4, "passed"]
    assert "quorepo_prune_attempts_overtaken_total 5.0" in metrics(api.under_test)
    assert bytes.fromhex(gone) not in view_of(api, path).packs
    clone(api.under_test.url(path), tmp_path / "clone")


@pytest.mark.parametrize("mode", ["40755", "42775"])
def test_tree_with_a_nonstandard_mode_is_cloned_and_survives_a_prune(
    api: Api, work: WorkTree, path: str, tmp_path: Path, mode: str
) -> None:
    """Old tools wrote such trees. What was in them was sent to nobody, and a prune dropped it."""
    force_away(api, work, path)
    work.commit("odd", {"src/deep/needed.txt": "needed\n"})
    needed = work.git("rev-parse", "HEAD:src/deep/needed.txt").stdout.strip()
    folder = bytes.fromhex(work.git("rev-parse", "HEAD:src").stdout.strip())
    raw = mode.encode() + b" src\0" + folder
    write = ("hash-object", "-t", "tree", "-w", "--literally", "--stdin")
    tree = git_bytes(*write, cwd=work.path, stdin=raw).decode().strip()
    odd = work.git("commit-tree", tree, "-m", "odd").stdout.strip()
    url = api.under_test.url(path)
    work.git("push", "--quiet", url, f"{odd}:refs/heads/odd")

    def check(target: Path) -> None:
        only = ("--quiet", "--bare", "--single-branch", "--branch=odd")
        git("clone", *only, url, str(target))
        assert git("cat-file", "blob", needed, cwd=target).stdout == "needed\n"

    check(tmp_path / "before")
    assert run_maintenance(api, path, "prune", grace_s=0.0).objects_dropped > 0
    check(tmp_path / "after")


@pytest.mark.parametrize("how", ["ref", "parent"])
def test_objects_made_reachable_by_a_concurrent_push_are_not_pruned(
    api: Api, work: WorkTree, path: str, tmp_path: Path, how: str
) -> None:
    gone = force_away(api, work, path)
    core = api.under_test.core
    url = api.under_test.url(path)

    def need_it() -> None:
        work.git("checkout", "--quiet", "--force", gone)
        if how == "parent":
            work.commit("on top of what was dead", {"top.txt": "top\n"})
        work.git("push", "--quiet", url, "HEAD:refs/heads/back")

    async def push() -> None:
        core.before_prune = None
        await asyncio.to_thread(need_it)

    core.before_prune = push
    outcome = run_maintenance(api, path, "prune", grace_s=0.0)
    assert outcome.objects_dropped == 0
    assert "refused" in core.checked.outcomes
    assert bytes.fromhex(gone) in view_of(api, path).packs
    clone(url, tmp_path / "clone", "--branch=back")


def test_prune_overtaken_by_a_consolidation_succeeds_on_retry(
    api: Api, work: WorkTree, path: str
) -> None:
    """What was built anew was proposed for the revision at which the first one had been refused,
    under the same request id, and so got its answer until somebody pushed."""
    gone = force_away(api, work, path)
    api.under_test.core.before_replacement = lambda: optimize_elsewhere(api, path)
    outcome = run_maintenance(api, path, "prune", grace_s=0.0)
    assert outcome.objects_dropped > 0
    assert bytes.fromhex(gone) not in view_of(api, path).packs


def test_automatic_prune_does_nothing_while_deletion_is_paused(
    work: WorkTree, tmp_path: Path
) -> None:
    with serving_api(tmp_path / "data", storage={"prune_grace_s": 0}) as api:
        gone = force_away(api, work, "r", 50_000)
        node = api.under_test
        key = view_of(api, "r").repository_id
        for pause_s in 60, 0:
            node.core.condition = CoreCondition(deletion_pause_s=pause_s)
            node.do(
                node.edge.maintenance.pruning.prune_if_worthwhile(key, "r", Origin.of_node("test"))
            )
            assert (bytes.fromhex(gone) in view_of(api, "r").packs) == bool(pause_s)


@pytest.mark.parametrize("is_cut_first", [True, False], ids=["before any work", "meanwhile"])
def test_grace_period_longer_than_the_retained_history_is_refused(
    work, tmp_path, monkeypatch, is_cut_first
):
    """Only the history says that the commit was reachable until two days ago."""
    days, real_ns = 0, time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + days * DAY_S * 10**9)
    with serving_api(tmp_path / "data", storage={"prune_grace_s": 0}) as api:
        node = api.under_test
        work.commit("first")
        work.git("push", "--quiet", node.url("r"), "HEAD:refs/tags/gone")
        work.commit("dead", {"dead": ""})
        for refspec in "HEAD:refs/tags/dead", ":refs/tags/dead":
            work.git("push", "--quiet", node.url("r"), refspec)
        days = 2
        work.git("push", "--quiet", node.url("r"), ":refs/tags/gone")
        days = 4

        async def cut():
            node.core.before_prune = None
            await node.edge.maintenance.history_cuts.cut(
                Origin.of_node("test"), node.edge.base.clock.now_ms()
            )

        if is_cut_first:
            node.do(cut())
        else:
            # Only advances log time.
            node.do(node.edge.maintenance.history_cuts.cut(Origin.of_node("test"), 1))
            node.core.before_prune = cut

        with pytest.raises(HistoryWasCut):
            run_maintenance(api, "r", "prune", grace_s=3 * DAY_S)
        assert bool(node.core.checked.outcomes) != is_cut_first


@pytest.mark.parametrize("step", ["_build", "_propose"])
def test_a_repository_that_is_deleted_meanwhile_is_not_pruned(api, work, path, monkeypatch, step):
    gone = force_away(api, work, path)
    key = view_of(api, path).repository_id
    real = getattr(api.under_test.edge.maintenance.pruning, step)

    async def after_a_deletion(*arguments):
        await asyncio.to_thread(delete, api, path)
        return await real(*arguments)

    monkeypatch.setattr(api.under_test.edge.maintenance.pruning, step, after_a_deletion)
    with pytest.raises(NotFound):
        run_maintenance(api, path, "prune", grace_s=0.0)
    undelete(api, key)
    assert bytes.fromhex(gone) in view_of(api, path).packs


def test_prune_gives_up_after_the_attempt_limit_if_a_push_interrupts_every_attempt(
    work: WorkTree, tmp_path: Path
) -> None:
    """storage.prune_attempts_max"""
    with serving_api(tmp_path / "data", storage={"prune_attempts_max": 3}) as api:
        gone = force_away(api, work, "r")
        attempts = 0

        async def push() -> None:
            nonlocal attempts
            attempts += 1
            await asyncio.to_thread(push_many, api, work, "r", 1)

        api.under_test.core.before_prune = push
        with pytest.raises(Unavailable, match="prune_attempts_max"):
            run_maintenance(api, "r", "prune", grace_s=0.0)
        assert attempts == 3
        assert bytes.fromhex(gone) in view_of(api, "r").packs


@pytest.mark.parametrize(
    ("storage", "is_pruned"),
    [
        ({}, True),
        ({"prune": False}, False),
        ({"dead_fraction_max": 0.999}, False),
        ({"prune_grace_s": 3600.0}, False),
        ({"prune_interval_s": 1e9}, False),
        ({"consolidation_bytes_max": 100}, False),
    ],
)
def test_leader_automatically_prunes_objects_unreachable_past_the_grace_period(
    work: WorkTree, tmp_path: Path, storage: dict[str, Any], is_pruned: bool
) -> None:
    settings = {"prune_interval_s": 0.05, "prune_grace_s": 0.0, "packs_max": 10, **storage}
    with looked_after(tmp_path, **settings) as server:
        gone = force_away(server, work, "r", size=500)

        def is_gone() -> bool:
            view = server.do(server.edge.replica.reads.open("r"))
            return bytes.fromhex(gone) not in view.packs

        if is_pruned:
            eventually(is_gone, timeout_s=60, what="pruned")
            assert "quorepo_upkeep_dead_bytes_total" in metrics(server)
            pruned = [c for c in server.core.commands if c.WhichOneof("kind") == "prune"]
            assert {command.actor for command in pruned} == {"node:n1"}
            return
        if storage.keys() & {"dead_fraction_max", "consolidation_bytes_max"}:
            done = 'quorepo_upkeep_runs_total{kind="prune",result="nothing"}'
            eventually(lambda: done in metrics(server), timeout_s=60, what="looked at")
        else:  # by the time that another one is consolidated this one was passed by
            for number in range(12):
                work.commit(f"{number}")
                work.git("push", "--quiet", server.url("s"), "HEAD:refs/heads/main")
            eventually(lambda: len(packs_of(server, "s")) <= 10, timeout_s=60, what="the other")
            assert 'kind="prune"' not in metrics(server)
        assert not is_gone()


def test_forks_with_the_same_refs_and_packs_share_one_walk(work: WorkTree, tmp_path: Path) -> None:
    with serving_api(tmp_path / "data", storage={"prune_grace_s": 0.0}) as api:
        server, edge = api.under_test, api.under_test.edge
        force_away(api, work, "r")  # too little for a prune
        large = work.commit("large", {"noise": noise(20_000, 1)})
        work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/large")
        forks = ["same", "same-again", "shrunk"]
        for fork in forks:
            api.call(
                api.repositories.ForkRepository, ForkRepositoryRequest(path="r", new_path=fork)
            )
        work.git("push", "--quiet", server.url("shrunk"), ":refs/heads/large")
        work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/later")  # for log time
        with mock.patch.object(
            edge.maintenance.pack_switch, "build", wraps=edge.maintenance.pack_switch.build
        ) as walks:
            for fork in forks:
                key = view_of(api, fork).repository_id
                server.do(
                    edge.maintenance.pruning.prune_if_worthwhile(
                        key, fork, edge.base.origins.new("node:n1")
                    )
                )
        assert walks.call_count == 2
        kept = [bytes.fromhex(large) in view_of(api, fork).packs for fork in forks]
        assert kept == [True, True, False]


def test_leader_prunes_a_repository_that_is_pushed_to_all_the_time(
    work: WorkTree, tmp_path: Path
) -> None:
    with looked_after(tmp_path, prune_interval_s=0.05, prune_grace_s=0.0) as server:
        gone = force_away(server, work, "r", size=500)
        stop = threading.Event()
        pushed = 0

        def push() -> None:
            nonlocal pushed
            while not stop.is_set():
                work.commit(f"{pushed}")
                work.git("push", "--quiet", server.url("r"), "HEAD:refs/heads/busy")
                pushed += 1

        pusher = threading.Thread(target=push)
        pusher.start()
        try:
            eventually(
                lambda: (
                    bytes.fromhex(gone) not in server.do(server.edge.replica.reads.open("r")).packs
                ),
                timeout_s=60,
                what="pruned",
            )
        finally:
            stop.set()
            pusher.join()
        assert pushed > 0
        clone(server.url("r"), tmp_path / "clone", "--branch=busy")
