"""The delta bases that a node appends lock nobody out of a size limit or a quota."""

import random

import pytest
from support.levels import raise_level
from support.maintenance import packs_of

pytestmark = pytest.mark.parametrize("option", ["max_repository_bytes", "max_total_bytes"])

DATA = random.Random(1).randbytes(300_000)
LIMIT = 400_000


@pytest.fixture
def push(api, client, team, work, option):
    """Changes the end of a file that nearly fills the limit; returns whether that was accepted."""
    raise_level(api.under_test)
    client.rules.set(f"{team}/", "*", **{option: LIMIT})

    def push(end):
        work.commit(team, {"data": DATA + end})
        done = work.git("push", api.under_test.url(f"{team}/app"), "main", check=False)
        assert not done.returncode or "prohibited by rule" in done.stderr
        return not done.returncode

    work.commit("many objects, which a partial merge spares", {f"{n}": f"{n}" for n in range(50)})
    assert push(b"")
    return push


def repack(api):
    edge = api.under_test.edge
    [job] = (job for job in edge.maintenance.jobs() if job.name == "full repositories")
    while edge.rule_checker.full:
        api.under_test.do(job.step())


def test_bases_count_only_enough_to_bound_the_disk(api, client, team, push):
    accepted = next(number for number in range(30) if not push(b"%d" % number))
    assert accepted >= 4
    assert client.repositories.size(f"{team}/app").pack_bytes <= 16 * LIMIT
    repack(api)
    assert push(b"again")
    assert not push(random.randbytes(LIMIT - len(DATA)))


def test_a_refusal_frees_the_base_that_a_partial_merge_kept(api, client, team, push):
    assert push(b"1")
    assert push(b"2")
    assert client.rules.usage(team).total_bytes < LIMIT
    client.repositories.optimize(f"{team}/app", incremental=True)
    assert len(packs_of(api.under_test, f"{team}/app")) == 2
    assert not push(b"3")
    repack(api)
    assert push(b"4")


def test_the_bases_are_merged_before_they_cause_a_refusal(api, push):
    for number in range(22):
        assert push(b"%d" % number)
        repack(api)
