"""When the server of a fetch is ready, where it ends a history, and what it answers at once."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.repositories.small_histories import SmallHistory

from quorepo.storage.errors import NotFound
from quorepo.storage.git.builder.negotiation import negotiate, try_negotiate_inline
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables import commit_graph
from quorepo.storage.git.tables.commit_reader import CommitReader


def unknown(count):
    """Ids that the repository lacks."""
    return tuple(number.to_bytes(20, "big") for number in range(1, count + 1))


FULL_ROUND = unknown(16)  # after so many haves, a client may have more


@pytest.fixture(scope="module")
def repo(tmp_path_factory):
    """`main` has ten commits, and `side` starts at main[3]. `other` shares no commit with them.
    No tip reaches `hidden`."""
    history = SmallHistory(tmp_path_factory.mktemp("negotiation"))
    main = []
    for _ in range(10):
        main.append(history.commit({}, *main[-1:]))
    side, hidden = history.commit({}, main[3]), history.commit({}, main[9])
    other = history.commit({}, history.commit({}))
    tips = [main[9], side, other]
    return SimpleNamespace(
        packs=history.packs, main=main, side=side, other=other, hidden=hidden, tips=tips
    )


def fetch(repo, *haves, version=2, **fields):
    """A request for `main`, unless `wants` is given."""
    return FetchRequest(version, haves=haves, **{"wants": (repo.main[9],)} | fields)


def answer(repo, request):
    return negotiate(CommitReader(repo.packs), request, repo.tips)


@pytest.mark.parametrize("version", [0, 2])
def test_the_server_is_ready_once_every_want_reaches_a_common_commit(repo, version):
    request = fetch(repo, *unknown(1), repo.main[5], version=version)
    assert answer(repo, request) == Negotiation((repo.main[5],), ready=True)
    assert not answer(repo, replace(request, wants=(repo.main[9], repo.other))).ready
    assert answer(repo, replace(request, haves=unknown(1))) == Negotiation()


@pytest.mark.parametrize("fields", [{"done": True}, {"wait_for_done": True}, {"wants": ()}])
def test_ready_is_not_sent_unless_the_client_is_still_negotiating(repo, fields):
    assert answer(repo, fetch(repo, repo.main[5], **fields)) == Negotiation((repo.main[5],))


def test_common_commit_below_the_shallow_boundary_gives_ready_only_after_the_last_have(repo):
    request = fetch(repo, repo.main[2], client_shallow=(repo.main[6],))
    assert answer(repo, request).ready
    assert not answer(repo, replace(request, haves=(repo.main[2], *FULL_ROUND))).ready
    assert not answer(repo, replace(request, version=0)).ready


def test_clone_depth_sets_the_shallow_boundary(repo):
    assert answer(repo, fetch(repo, depth=3)) == Negotiation(shallow=(repo.main[7],))


def deepen(repo, *haves, depth=2, **fields):
    """The client's `main` ends at main[5], so the usual depth reaches the start of `side`."""
    fields = {"client_shallow": (repo.main[5],), "deepen_relative": True} | fields
    return fetch(repo, *haves, depth=depth, **fields)


def test_deepen_sets_no_shallow_boundary_in_a_branch_that_the_client_has(repo):
    assert answer(repo, deepen(repo, repo.main[9])).shallow == (repo.main[3],)
    assert answer(repo, deepen(repo, repo.main[9], repo.side)).shallow == ()


def test_haves_do_not_move_the_shallow_boundary_in_protocol_v0(repo):
    first = answer(repo, deepen(repo, version=0))
    later = answer(repo, deepen(repo, repo.main[9], repo.side, version=0))
    assert first.shallow == later.shallow == (repo.main[3],)


@pytest.mark.parametrize("more_ends", [0, 1])
def test_deepen_waits_for_all_haves_if_another_branch_crosses_the_new_boundary(repo, more_ends):
    ends = (repo.main[5], repo.other)[: 1 + more_ends]
    request = deepen(repo, repo.main[9], *FULL_ROUND, client_shallow=ends)
    assert not answer(repo, request).ready
    assert answer(repo, replace(request, depth=1)).ready
    assert not answer(repo, replace(request, depth=1, haves=(repo.side, *FULL_ROUND))).ready


def test_fetch_with_an_absolute_depth_gets_ready_without_the_haves_of_other_branches(repo):
    ends = repo.main[5], repo.other
    found = answer(repo, fetch(repo, repo.main[9], *FULL_ROUND, client_shallow=ends, depth=7))
    assert (found.ready, found.shallow) == (True, (repo.main[3],))


def test_inline_negotiation_of_clones_and_done_requests_matches_the_worker(repo):
    for request in (
        fetch(repo),
        fetch(repo, depth=1),
        fetch(repo, wants=(repo.main[2], repo.main[7], repo.side)),
        fetch(repo, repo.main[5], *unknown(1), done=True),
    ):
        assert try_negotiate_inline(repo.packs, request, repo.tips) == answer(repo, request)


def test_multi_round_and_complex_shallow_negotiations_are_left_to_a_worker(repo):
    for request in (
        fetch(repo, repo.main[5]),
        fetch(repo, depth=1, client_shallow=(repo.main[9],)),
        fetch(repo, depth=2),
        fetch(repo, deepen_since=1),
        fetch(repo, depth=1, deepen_relative=True),
        fetch(repo, depth=1, deepen_not=(b"side",)),
    ):
        assert try_negotiate_inline(repo.packs, request, repo.tips) is None, request


def test_hidden_want_or_missing_tip_is_not_found(repo):
    [missing] = unknown(1)
    for want, tips in ((repo.hidden, repo.tips), (missing, [*repo.tips, missing])):
        request = fetch(repo, wants=(repo.main[9], want))
        assert try_negotiate_inline(repo.packs, request, tips) is None
        with pytest.raises(NotFound):
            negotiate(CommitReader(repo.packs), request, tips)


def test_very_many_haves_are_left_to_a_worker(repo):
    request = fetch(repo, *unknown(20_000), done=True)
    assert try_negotiate_inline(repo.packs, request, repo.tips) is None


def test_with_many_tips_only_wants_that_are_tips_are_negotiated_inline(repo):
    tips = repo.tips * 34
    assert try_negotiate_inline(repo.packs, fetch(repo), tips) == Negotiation()
    assert try_negotiate_inline(repo.packs, fetch(repo, wants=(repo.main[8],)), tips) is None


def test_a_walk_in_a_large_pack_without_a_graph_is_left_to_a_worker(tmp_path, monkeypatch):
    history = SmallHistory(tmp_path)
    tip = history.commit({}, want := history.commit({}))
    packs = history.packs
    monkeypatch.setattr(commit_graph, "GRAPH_OBJECTS_MIN", 1)
    assert try_negotiate_inline(packs, FetchRequest(2, (want,)), [tip]) is None
