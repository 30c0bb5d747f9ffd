"""Ancestry that is found as it is asked for, and what comes in between."""

import pytest
from support.jobs import run_job
from support.repositories.merging import three_commits
from support.repositories.packing import PackStore

from quorepo.storage.git.tables.commit_graph import Commit
from quorepo.storage.history.ancestors import Ancestors
from quorepo.storage.history.rules.rule_jobs import FindForced, NewPack
from quorepo.storage.packs.read_budget import TooMuchWork

LINE = [bytes([number]) * 20 for number in range(50)]
COMMITS = {
    oid: Commit(b"t" * 20, (LINE[number - 1],) if number else (), number, number)
    for number, oid in enumerate(LINE)
}


def nothing() -> None:
    """No budget."""


def test_interrupted_search_resumes_where_it_stopped() -> None:
    ancestors, steps = Ancestors(LINE[-1:], COMMITS.__getitem__), 0

    def spend() -> None:
        nonlocal steps
        steps += 1
        if steps % 10 == 0:
            raise TooMuchWork

    given_up = 0
    while True:
        try:
            assert ancestors.find(LINE[0], COMMITS.__getitem__, spend)
            break
        except TooMuchWork:
            given_up += 1
    assert given_up == 5
    assert steps == 49 + given_up


def test_visited_ancestors_are_not_searched_again() -> None:
    ancestors = Ancestors(LINE[-1:], COMMITS.__getitem__)
    assert ancestors.find(LINE[10], COMMITS.__getitem__, nothing)
    nowhere: dict[bytes, Commit] = {}
    for oid in LINE[10:]:
        assert ancestors.find(oid, nowhere.__getitem__, lambda: pytest.fail("a step"))


def test_ancestor_search_returns_none_instead_of_waiting_for_one_in_progress() -> None:
    ancestors = Ancestors(LINE[-1:], COMMITS.__getitem__)
    answers = []

    def spend() -> None:
        answers.append(ancestors.find(LINE[5], COMMITS.__getitem__, nothing))

    assert ancestors.find(LINE[40], COMMITS.__getitem__, spend)
    assert set(answers) == {None}


def test_force_push_check_reads_a_pack_that_another_push_moved_out_of_quarantine(tmp_path):
    store = PackStore(tmp_path / "data")
    first, _, third = three_commits(store)
    moved = store.digests.pop()
    assert not store.quarantined()
    job = FindForced([NewPack(moved)], [(first, third), (third, third)])
    assert run_job(job, store.description()) == [True, False]
