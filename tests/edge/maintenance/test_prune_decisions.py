"""When a prune is due, what it spares, and when it starts over. The tests start each prune."""

import asyncio
import random
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from support.grpc_api import serving_api
from support.load.operators import ADA
from support.maintenance import optimize_elsewhere, run_maintenance
from support.state.lfs_files import adding

from quorepo.cluster.state.rows import PackUse
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import NotFound, Unavailable
from quorepo.storage.maintenance.maintenance_jobs import Pruned
from quorepo.storage.maintenance.maintenance_plan import TURNS_PER_WALK
from quorepo.types import FileAction

HOUR_S, DAY_S = 3600, 86_400


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    storage = {"prune_grace_s": HOUR_S, "prune_attempts_max": 3}
    with serving_api(tmp_path_factory.mktemp("node") / "data", storage=storage) as api:
        yield api


@pytest.fixture(scope="module")
def clock():
    """Moves the time of the log, the edge and the client together."""
    clock, real_ns = SimpleNamespace(days=0), time.time_ns
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: real_ns() + clock.days * DAY_S * 10**9)
        yield clock


class Repository:
    def __init__(self, node, client, clock, path):
        self.node, self.client, self.clock, self.path = node, client, clock, path
        self.pruning = node.edge.maintenance.pruning

    @property
    def view(self):
        return self.node.do(self.node.edge.replica.reads.open(self.path))

    def commit(self, branch):
        """Adds one pack, and returns the commit's raw id."""
        actions = [FileAction("write", branch, random.randbytes(1000))]
        operations = self.client.operations
        operations.commit_files(self.path, branch, actions, message=self.path, author=ADA)
        return self.view.refs[f"refs/heads/{branch}".encode()]

    def delete(self, branch):
        self.client.operations.delete_branch(self.path, branch)

    def command(self, **body):
        command = self.node.edge.base.origins.new("other").command()
        command.MergeFrom(log_pb2.Command(**body))
        return command

    def upload(self):
        """Adds an LFS file that no commit names, and returns its id."""
        files = adding(b"file", repository_id=self.view.repository_id)
        self.propose(add_lfs_files=files)
        return files.files[0].oid

    def propose(self, **body):
        self.node.do(self.node.core.propose(1, self.command(**body), 10))

    def pass_days(self):
        self.clock.days += 2
        self.propose(end_retention={"repository_id": self.view.repository_id, "only_time": True})

    def prune_automatically(self, **options):
        origin = self.node.edge.base.origins.new("node:n1")
        repository_id = self.view.repository_id
        self.node.do(self.pruning.prune_if_worthwhile(repository_id, self.path, origin, **options))

    def scan(self):
        """Runs the periodic scan of a node that has led since the repository was created."""
        self.prune_automatically(since_s=self.view.row.created_ms / 1000)

    def is_due(self):
        row = self.view.row
        return self.pruning.is_due(PackUse(row.repository_id, 1, 1, 0, row.counter, 0, 0), 0)

    def fork(self):
        self.client.repositories.fork(self.path, f"{self.path}-fork")
        return Repository(self.node, self.client, self.clock, f"{self.path}-fork")


@pytest.fixture
def repository(api, client, clock, path):
    client.repositories.create(path, default_branch="main")
    repository = Repository(api.under_test, client, clock, path)
    repository.commit("main")
    return repository


@pytest.fixture
def dead(repository):
    """A commit that has been unreachable for days, in a pack of its own."""
    commit = repository.commit("topic")
    repository.delete("topic")
    repository.pass_days()
    return commit


@pytest.fixture
def walks(api, monkeypatch):
    switch = api.under_test.edge.maintenance.pack_switch
    monkeypatch.setattr(switch, "build", mock.AsyncMock(wraps=switch.build))
    return switch.build


@pytest.fixture
def wrong_tables(walks):
    """Every estimate finds nothing dead."""
    walks.side_effect = lambda job, *_: (
        Pruned(0, is_estimate=True) if job.may_estimate else mock.DEFAULT
    )


@pytest.mark.parametrize("restarts", [False, True])
def test_wrong_estimate_delays_a_prune_only_until_the_next_full_walk(
    repository, dead, wrong_tables, restarts, monkeypatch, tmp_path
):
    node, pruning, repository_id = (
        repository.node,
        repository.pruning,
        repository.view.repository_id,
    )
    maintenance, is_due = node.edge.maintenance.consolidation, pruning.is_due
    monkeypatch.setattr(  # the other tests' repositories are left alone
        pruning,
        "is_due",
        lambda use, since_s: use.repository_id == repository_id and is_due(use, since_s),
    )

    def start():
        """Keeps only the schedule's file, as a restart or a later term does."""
        maintenance._rounds = Schedule(
            tmp_path, "prune", DAY_S, first_s=DAY_S, clock=maintenance._now_s
        )
        maintenance._turns_since_s = None
        pruning.forget(set())
        pruning._walked.clear()

    start()
    for age_days in range(2, TURNS_PER_WALK + 1, 2):
        assert dead in repository.view.packs
        if restarts:
            start()
        node.do(maintenance._prune_next())
        if age_days < TURNS_PER_WALK:
            repository.pass_days()
    assert dead not in repository.view.packs


def test_periodic_scan_immediately_prunes_the_garbage_that_it_estimates(repository, dead):
    repository.scan()
    assert dead not in repository.view.packs


def test_periodic_scan_returns_to_estimates_after_a_full_reachability_walk(repository, walks):
    repository.clock.days += TURNS_PER_WALK
    for _ in range(2):
        repository.commit("main")
        repository.pass_days()
        repository.scan()
    assert [call.args[0].may_estimate for call in walks.call_args_list] == [False, True]


def test_full_walk_that_becomes_due_during_a_garbage_estimate_is_not_skipped(
    repository, dead, walks
):
    def slow_estimate(*_):
        repository.clock.days += TURNS_PER_WALK
        walks.side_effect = None
        return Pruned(0, is_estimate=True)

    walks.side_effect = slow_estimate
    repository.scan()
    repository.scan()
    assert [call.args[0].may_estimate for call in walks.call_args_list] == [True, False]


def test_garbage_estimate_is_not_repeated_for_unchanged_packs_and_refs(
    repository, walks, wrong_tables
):
    repository.pass_days()
    repository.scan()
    repository.scan()
    assert walks.call_count == 1


def test_scan_that_did_a_full_walk_instead_of_an_estimate_needs_no_later_walk(repository, walks):
    walks.side_effect = lambda *_: Pruned(0, is_estimate=False)
    repository.pass_days()
    repository.scan()

    repository.clock.days += TURNS_PER_WALK
    assert not repository.is_due()


def test_unchanged_repository_gets_one_garbage_estimate_and_one_full_walk(repository):
    repository.pass_days()
    repository.scan()
    repository.pass_days()
    assert not repository.is_due()

    repository.clock.days += TURNS_PER_WALK
    assert repository.is_due()
    repository.scan()
    repository.clock.days += TURNS_PER_WALK
    assert not repository.is_due()


@pytest.mark.parametrize("cause", ["a size limit", "a prune", "an erasure"])
def test_only_periodic_scans_skip_a_prune_based_on_a_garbage_estimate(
    api, repository, dead, wrong_tables, cause
):
    repository.scan()
    assert dead in repository.view.packs

    if cause == "a size limit":
        repository.prune_automatically()
    elif cause == "a prune":
        run_maintenance(api, repository.path, "prune", grace_s=None)
    else:
        repository.client.repositories.erase(repository.path)
    assert dead not in repository.view.packs


def test_pruned_repository_is_not_due_for_another_prune_until_it_changes(repository):
    repository.pass_days()
    repository.prune_automatically()
    repository.pass_days()
    assert not repository.is_due()

    repository.commit("main")
    assert repository.is_due()


@pytest.mark.parametrize("young", ["pack", "file", "former value"])
def test_data_kept_by_the_grace_period_is_checked_again_later(repository, young):
    repository.commit("topic")
    repository.pass_days()
    if young == "pack":
        repository.commit("new")
    elif young == "file":
        repository.upload()
    else:
        repository.delete("topic")

    repository.prune_automatically()
    assert not repository.is_due()
    repository.pass_days()
    assert repository.is_due()


def test_record_of_the_last_prune_is_kept_only_while_its_repository_is_still_known(repository):
    repository.pass_days()
    repository.prune_automatically()
    repository.pruning.forget({repository.view.repository_id})
    assert not repository.is_due()

    repository.pruning.forget(set())
    assert repository.is_due()


def test_a_repository_with_only_young_packs_is_not_walked(repository, walks):
    repository.prune_automatically()
    assert walks.call_count == 0


def test_manual_prune_always_walks_the_repository_again(api, repository, walks):
    repository.pass_days()
    for _ in range(2):
        run_maintenance(api, repository.path, "prune", grace_s=None)
    assert walks.call_count == 2


def test_failed_prune_stays_due_and_succeeds_on_retry(repository, dead, monkeypatch):
    with monkeypatch.context() as patch:
        no_majority = mock.AsyncMock(side_effect=Unavailable("no majority"))
        patch.setattr(repository.node.core, "before_prune", no_majority)
        with pytest.raises(Unavailable):
            repository.prune_automatically()
    assert repository.is_due()

    repository.prune_automatically()
    assert dead not in repository.view.packs


def test_an_automatic_prune_rewrites_no_pack_above_its_limit(repository, dead, monkeypatch):
    settings = repository.node.edge.config.storage
    limited = settings.model_copy(update={"consolidation_bytes_max": 100})
    monkeypatch.setattr(repository.pruning, "storage_config", limited)
    repository.prune_automatically()
    assert dead in repository.view.packs


def test_prune_with_an_explicit_grace_period_ignores_the_deletion_pause(
    api, repository, dead, monkeypatch
):
    monkeypatch.setattr(repository.node.core, "condition", CoreCondition(deletion_pause_s=60))
    run_maintenance(api, repository.path, "prune", grace_s=HOUR_S)
    assert dead not in repository.view.packs


@pytest.mark.parametrize("has_new_pack", [False, True])
def test_prune_has_replicas_check_its_new_pack_or_else_the_packs_that_it_removes(
    client, repository, has_new_pack
):
    repository.commit("topic")
    if has_new_pack:
        client.repositories.optimize(repository.path)
    repository.delete("topic")
    repository.pass_days()
    core = repository.node.core
    core.replicated.clear()
    repository.prune_automatically()

    command = core.commands[-1]
    checked = (
        [pack.digest for pack in command.prune.added] if has_new_pack else command.prune.removed
    )
    assert [pack.digest for pack in core.replicated] == checked


def test_no_prune_is_proposed_after_the_repository_is_deleted(
    client, repository, dead, monkeypatch
):
    async def delete():
        await asyncio.to_thread(client.repositories.delete, repository.path)

    core = repository.node.core
    monkeypatch.setattr(core, "before_replacement", delete)
    core.commands.clear()
    with pytest.raises(NotFound):
        repository.prune_automatically()
    assert not any(command.HasField("prune") for command in core.commands)


@pytest.mark.parametrize("lookup", ["prune_roots", "repository"])
def test_repository_that_vanishes_during_a_scan_raises_not_found(
    repository, dead, monkeypatch, lookup
):
    storage = mock.Mock(wraps=repository.pruning._storage, **{f"{lookup}.return_value": None})
    monkeypatch.setattr(repository.pruning, "_storage", storage)
    with pytest.raises(NotFound):
        repository.scan()


def test_a_prune_whose_packs_are_merged_at_the_last_moment_starts_over(
    api, repository, dead, monkeypatch
):
    core = repository.node.core

    async def overtake():
        core.before_prune = None
        await optimize_elsewhere(api, repository.path)

    monkeypatch.setattr(core, "before_prune", overtake)
    core.commands.clear()
    repository.prune_automatically()
    assert dead not in repository.view.packs
    assert sum(command.HasField("prune") for command in core.commands) == 2


def test_a_prune_that_another_prune_overtakes_starts_over(repository, dead, monkeypatch):
    file = repository.upload()
    repository.pass_days()
    view, core = repository.view, repository.node.core
    other = log_pb2.Prune(
        repository_id=view.repository_id,
        object_format=log_pb2.OBJECT_FORMAT_SHA1,
        computed_from=view.row.counter,
        unreachable_before_ms=repository.node.edge.base.clock.now_ms() - DAY_S * 1000,
        lfs_files=[file],
    )

    async def overtake():
        core.before_prune = None
        assert core.apply(1, repository.command(prune=other)).repository.lfs_files_dropped == 1

    monkeypatch.setattr(core, "before_prune", overtake)
    repository.prune_automatically()
    assert dead not in repository.view.packs


@pytest.mark.parametrize(
    ("pruned", "is_dropped"),
    [("fork", False), ("fork, by hand", True), ("fork without source", True), ("source", True)],
)
def test_garbage_in_a_shared_pack_is_pruned_except_by_an_automatic_prune_of_the_fork(
    api, client, repository, pruned, is_dropped
):
    commit = repository.commit("topic")
    client.repositories.optimize(repository.path)
    fork = repository.fork()
    one = repository if pruned == "source" else fork
    one.delete("topic")
    if pruned == "fork without source":
        client.repositories.delete(repository.path)
    one.pass_days()

    if pruned == "fork, by hand":
        run_maintenance(api, one.path, "prune", grace_s=None)
    else:
        one.prune_automatically()
    assert (commit not in one.view.packs) == is_dropped

    one.pass_days()
    assert one.is_due(), "its revision has changed, or a spared pack may stop being shared"
