"""The delta bases that a node appends lock nobody out of a size limit or a quota."""

import random
from unittest import mock

import pytest
from support.maintenance import packs_of, shrink_full_repositories, shrink_job

from quorepo.rpc.edge.maintenance import pack_switch
from quorepo.rpc.edge.maintenance.pace import Pace

pytestmark = pytest.mark.parametrize("option", ["max_repository_bytes", "max_total_bytes"])

DATA = random.Random(1).randbytes(300_000)
LIMIT = 400_000


@pytest.fixture
def push(api, client, team, work, option):
    """Changes the end of a file that nearly fills the limit; returns whether that was accepted."""
    client.rules.set(f"{team}/", "*", **{option: LIMIT})

    def push(end):
        work.commit(team, {"data": DATA + end})
        done = work.git("push", api.under_test.url(f"{team}/app"), "main", check=False)
        assert not done.returncode or "retry in a minute" in done.stderr
        return not done.returncode

    work.commit("many objects, which a partial merge spares", {f"{n}": f"{n}" for n in range(50)})
    assert push(b"")
    return push


def repack(api):
    shrink_full_repositories(api.under_test)


def merge_as_an_earlier_release(client, path):
    """Merges the small packs into one whose copy of the base counts."""
    with mock.patch.object(pack_switch, "merged_thin_bytes", lambda new_bytes, _: new_bytes):
        client.repositories.optimize(path, incremental=True)


def test_appended_delta_bases_barely_count_towards_the_limit_but_disk_use_is_bounded(
    api, client, team, push
):
    accepted = next(number for number in range(30) if not push(b"%d" % number))
    assert accepted >= 4
    assert client.repositories.size(f"{team}/app").pack_bytes <= 16 * LIMIT
    repack(api)
    assert push(b"again")
    assert not push(random.randbytes(LIMIT - len(DATA)))


def test_delta_base_kept_by_an_incremental_repack_does_not_count_towards_the_limit(
    api, client, team, push
):
    assert push(b"1")
    assert push(b"2")
    client.repositories.optimize(f"{team}/app", incremental=True)
    assert len(packs_of(api.under_test, f"{team}/app")) == 2
    assert client.rules.usage(team).total_bytes < LIMIT
    assert push(b"3")


def test_refused_push_triggers_a_repack_that_frees_space_if_the_disk_allows(
    api, client, team, push
):
    client.repositories.fork(f"{team}/app", f"{team}-elsewhere/fork")
    assert push(b"1")
    assert push(b"2")
    merge_as_an_earlier_release(client, f"{team}/app")
    assert not push(b"3")

    disk = api.under_test.edge.replica.disk
    with mock.patch.object(disk, "free_bytes", return_value=2 * disk.reserve_bytes + 4 * LIMIT):
        repack(api)
    assert not push(b"4")

    repack(api)
    assert push(b"5")


def test_fork_does_not_make_pushes_to_its_source_hit_the_size_limit(api, client, team, push):
    [shared] = packs_of(api.under_test, f"{team}/app")
    client.repositories.fork(f"{team}/app", f"{team}/fork")
    for number in range(6):
        assert push(b"%d" % number)
        repack(api)
    assert shared in packs_of(api.under_test, f"{team}/app")


def test_full_quota_triggers_a_merge_of_packs_that_only_a_fork_still_uses(
    api, client, team, push, option
):
    fork, is_quota = f"{team}/fork", option == "max_total_bytes"
    for number in range(4):
        assert push(b"%d" % number)
    client.repositories.fork(f"{team}/app", fork)
    client.repositories.optimize(f"{team}/app", incremental=True)
    assert push(b"the fork has four more copies of the file") != is_quota

    repack(api)
    assert len(packs_of(api.under_test, fork)) == (2 if is_quota else 5)
    assert push(b"again")


def test_repacks_for_forks_and_for_refused_pushes_are_scheduled_alternately(
    api, client, team, push
):
    server = api.under_test
    checker = server.edge.checks.rule_checker
    repack(api)  # earlier tests share the queue
    for number in range(3):
        fork = f"{team}-elsewhere/{number}"
        client.repositories.fork(f"{team}/app", fork)
        checker.request_pack_merge(server.do(server.edge.replica.reads.open(fork)), "leftovers")
    assert not push(random.randbytes(LIMIT - len(DATA)))

    with mock.patch.object(Pace, "pause_s", return_value=1.0):  # so a step takes one repository
        for _ in range(2):
            server.do(shrink_job(server).step())

    assert [request.cause for request in checker.full.values()] == ["leftovers"] * 2


def test_appended_delta_bases_do_not_trigger_a_rewrite_of_a_shared_pack(
    api, client, team, push, work
):
    [shared] = packs_of(api.under_test, f"{team}/app")
    client.repositories.fork(f"{team}/app", f"{team}/fork")
    for number in range(2):
        work.commit("more objects than it has", {f"{n}": f"{number} {n}" for n in range(50)})
        assert push(b"%d" % number)

    client.repositories.optimize(f"{team}/app", incremental=True)
    packs = packs_of(api.under_test, f"{team}/app")
    assert (len(packs), shared in packs) == (2, True)
    assert push(b"2")


def test_repack_rewrites_a_shared_pack_for_a_size_limit_but_not_for_a_quota(
    api, client, team, push, option
):
    [shared] = packs_of(api.under_test, f"{team}/app")
    client.repositories.fork(f"{team}/app", f"{team}/fork")
    assert push(b"1")
    assert push(b"2")
    merge_as_an_earlier_release(client, f"{team}/app")
    assert not push(b"3")

    repack(api)
    assert (shared in packs_of(api.under_test, f"{team}/app")) == (option == "max_total_bytes")


def test_repack_that_frees_no_space_is_tried_once_and_discarded(api, client, team, push):
    client.repositories.fork(f"{team}/app", f"{team}-elsewhere/fork")
    assert push(b"1")
    before = packs_of(api.under_test, f"{team}/app")

    switch = api.under_test.edge.maintenance.pack_switch
    repack(api)
    with mock.patch.object(switch, "build", wraps=switch.build) as build:
        for _ in range(2):
            assert not push(random.randbytes(LIMIT))
            repack(api)
    assert build.call_count == 1
    assert packs_of(api.under_test, f"{team}/app") == before


def test_delta_bases_are_repacked_before_they_cause_a_refused_push(api, push):
    for number in range(22):
        assert push(b"%d" % number)
        repack(api)
