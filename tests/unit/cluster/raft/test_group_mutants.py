"""The seeds are worth something: each rule that is taken out of the engine is found missing.

A mutant replaces one safety rule by what a hurried author might write. `test_group_seeds.py`
passing means little unless the same stories fail for every one of these.
"""

import inspect
import textwrap
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any

import pytest
from support.raft import raft_disk
from support.raft.raft_schedule import run_schedule

from quorepo.cluster.raft import (
    appending,
    elections,
    engine,
    proposing,
    read_index,
    reconfiguration,
)
from quorepo.storage.errors import FatalError

pytestmark = pytest.mark.slow

# The last three are for mutants that few seeds detect. A change of the engine can alter what a
# seed does; then search for another one.
SEEDS = (*range(38), 45, 72, 82)
Patch = Callable[[pytest.MonkeyPatch], None]


def source(owner: type, method: str, old: str, new: str) -> Patch:
    """The method with one piece of its source replaced."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        module = inspect.getmodule(owner)
        assert isinstance(module, ModuleType)
        text = textwrap.dedent(inspect.getsource(getattr(owner, method)))
        assert old in text, f"{method} changed: bring this mutant up to date"
        namespace: dict[str, Any] = {}
        exec(text.replace(old, new), module.__dict__, namespace)
        assert isinstance(namespace[method], FunctionType)
        monkeypatch.setattr(owner, method, namespace[method])

    return patch


def votes_forgotten_by_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def store(self: raft_disk.MemoryVotes, term: int, voted_for: str | None) -> None:
        self._disk.votes[self._group] = (term, None)

    monkeypatch.setattr(raft_disk.MemoryVotes, "store", store)


def learners_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    original = engine.Engine.set_peers

    def set_peers(self: Any, voters: set[Any], learners: set[Any]) -> None:
        original(self, voters | learners, set())

    monkeypatch.setattr(engine.Engine, "set_peers", set_peers)


APPENDING, COMMANDS = appending.Appending, proposing.Commands

MUTANTS: dict[str, Patch] = {
    "acknowledges before the sync": source(
        APPENDING,
        "_queue_reply",
        "self._replies.append((node, reply))",
        "engine.send(node, reply)",
    ),
    "applies what is not durable here": source(
        COMMANDS,
        "submit_committed",
        "min(engine.commit_index, engine.log.durable_index)",
        "engine.commit_index",
    ),
    "removes what matches (S1)": source(
        APPENDING,
        "_take_entries",
        "members_changed = False\n",
        "members_changed = False\n"
        "    if last_index > prev:\n"
        "        engine.log.truncate_from(prev + 1, engine.commit_index)\n"
        "        members_changed = engine.history.truncate_from(prev + 1)\n"
        "        last_index = prev\n",
    ),
    "keeps what contradicts the leader": source(
        APPENDING, "_take_entries", "if engine.log.term_at(index) == term:", "if True:"
    ),
    "does not compare the entry before": source(
        APPENDING, "on_append_entries", "elif engine.log.term_at(prev) != prev_term:", "elif False:"
    ),
    "answers a heartbeat for the tail of another term": source(
        APPENDING,
        "handle_idle_heartbeat",
        'or message["prev_log_term"] != engine.log.last_term',
        "",
    ),
    "commits what was not compared (S2)": source(
        APPENDING,
        "on_append_entries",
        'min(message["commit_index"], match_index)',
        'min(message["commit_index"], engine.log.last_index)',
    ),
    "follower takes entries without packs": source(
        APPENDING, "_holds_packs", "if not needs:", "if True:"
    ),
    "leader appends without packs": source(
        COMMANDS, "_refusal", "return Refusal.PACKS_MISSING if missing else None", "return None"
    ),
    "commits entries of older terms by counting": source(
        engine.Engine, "_SyncObj__getEntries", "self.log.term_at(start)", "self.current_term"
    ),
    "votes for a log that is behind": source(
        elections.Elections, "_is_up_to_date", "return theirs", "return True or theirs"
    ),
    "votes twice in a term": source(
        elections.Elections, "on_request_vote", "if engine.voted_for != node.id:", "if False:"
    ),
    "votes are not durable": votes_forgotten_by_the_disk,
    "reads without asking the voters": source(
        read_index.ReadIndex,
        "_begin_round",
        "self._requests, {engine.me}",
        "self._requests, {engine.me, *engine.other_voters}",
    ),
    "two changes of members at once (S3)": source(
        reconfiguration.Membership,
        "why_denied",
        "if engine.history.current_index > engine.commit_index:",
        "if False:",
    ),
    "changes members before its no-op is committed": source(
        reconfiguration.Membership,
        "why_denied",
        "if engine.no_op_index is None or engine.commit_index < engine.no_op_index:",
        "if False:",
    ),
    "configuration from applied entries only (S3)": source(
        reconfiguration.Membership, "_read_unapplied", "if is_configuration(data):", "if False:"
    ),
    "learners are counted": learners_are_counted,
    "an unanswered forward counts as refused": source(
        COMMANDS, "abort_forwarded", "Outcome.UNKNOWN", "Outcome.NOT_APPLIED"
    ),
    "a new term refuses what is still open": source(
        COMMANDS,
        "note_applied",
        "if self._term_of(up_to_index) != term_before:\n        "
        "self._refuse_overtaken(self._term_of(up_to_index))",
        "self._refuse_overtaken(engine.current_term)",
    ),
    "a result by index, whatever the term": source(
        COMMANDS, "note_applied", "if term == self._term_of(index):", "if True:"
    ),
}


def test_fault_simulations_pass_when_no_raft_safety_rule_is_removed() -> None:
    for seed in SEEDS:
        for members_change in (False, True):
            run_schedule(seed, membership=members_change)


@pytest.mark.parametrize("name", MUTANTS)
def test_fault_simulations_fail_when_a_raft_safety_rule_is_removed(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    MUTANTS[name](monkeypatch)
    for seed in SEEDS:
        for members_change in (False, True):
            try:
                run_schedule(seed, membership=members_change)
            except AssertionError, FatalError:  # a NameError would only show a broken mutant
                return
    pytest.fail(f"no seed notices that the engine {name}")
