"""Listings, events, forks and undeletions show a caller only what it may read."""

import base64
import contextlib

import grpc
import pytest
from support.access import (
    add_user,
    create,
    delete,
    grant,
    listed,
    mint,
    outcome,
    reading,
    revoke,
    undelete,
)
from support.git import refs_of
from support.grpc_api import serving_api
from support.waiting import PATIENCE_S

from quorepo.cluster.state.lookups import listings
from quorepo.rpc.edge.access import visible_repositories
from quorepo.v1 import access_pb2, cluster_pb2, event_pb2, ref_pb2, repository_pb2

PB, EVENT = repository_pb2, event_pb2.Event


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, git={"hidden_refs": ["refs/keep"]}) as api:
        yield api


@contextlib.contextmanager
def watching(api, token, **fields):
    metadata = (("authorization", f"Bearer {token}"),)
    stream = api.events.Watch(event_pb2.WatchRequest(**fields), PATIENCE_S, metadata)
    try:
        assert next(stream).HasField("progress")
        yield (response.event for response in stream if response.HasField("event"))
    finally:
        stream.cancel()


def describe(api, path):
    request = PB.UpdateRepositoryRequest(path=path, description="changed")
    api.call(api.repositories.UpdateRepository, request)


def test_listing_checks_access_only_for_repositories_under_the_callers_grants(
    api, team, monkeypatch
):
    paths = [f"{team}/{name}" for name in ("a/1", "a/2", "a/secret", "a/ü/3", "a2", "b", "c")]
    for path in paths:
        create(api, path)
    user = add_user(api, "read", f"{team}/a/")
    guard = api.under_test.edge.access.guard
    judged = set()
    for role, name in (("none", "a/secret"), ("write", "a/ü/"), ("read", "b")):
        grant(api, user.user, role, f"{team}/{name}")
    may = guard.may
    with monkeypatch.context() as patch:
        patch.setattr(guard, "may", lambda *a: judged.update(p.path for p in a[2:]) or may(*a))
        assert listed(api, user.token) == [paths[i] for i in (0, 1, 3, 5)]
    assert judged == {*paths[:4], paths[5]}
    assert listed(api, user.token, path_prefix=f"{team}/b") == [paths[5]]
    assert listed(api, mint(api, paths[1], user.token)) == [paths[1]]
    assert listed(api, mint(api, f"{team}/a/", user.token)) == [*paths[:2], paths[3]]
    for size in range(1, 5):
        request = PB.ListRepositoriesRequest(page_size=size)
        page = api.call(api.repositories.ListRepositories, request, user.token)
        assert page.repositories[-1].path.encode() in base64.urlsafe_b64decode(page.next_page_token)


def test_undeletion_needs_rights_on_both_the_old_and_the_new_path(api, team):
    ids = {name: create(api, f"{team}/{name}") for name in ("own/a", "own/b", "other/a")}
    for name in ids:
        delete(api, f"{team}/{name}")
    user = add_user(api, "admin", f"{team}/own/")
    grant(api, user.user, "write", f"{team}/other/")
    request, found = PB.ListDeletedRepositoriesRequest(page_size=1), set()
    for _ in range(2):
        page = api.call(api.repositories.ListDeletedRepositories, request, user.token)
        found.add(page.repositories[0].repository_id)
        request.page_token = page.next_page_token
    assert (found, request.page_token) == ({ids["own/a"], ids["own/b"]}, "")

    def refusal(wanted):
        request = PB.UndeleteRepositoryRequest(repository_id=wanted, path=f"{team}/own/taken")
        refused = api.refused(api.repositories.UndeleteRepository, request, user.token)
        return refused.text.replace(wanted, "ID")

    assert refusal(ids["other/a"]) == refusal(create(api, f"{team}/alive")) == refusal("0000")
    assert outcome(undelete, api, ids["own/a"], f"{team}/a", user.token) == "PERMISSION_DENIED"
    undelete(api, ids["own/a"], "", user.token)


def test_watch_of_all_repositories_shows_only_currently_readable_ones(api, team):
    user = add_user(api, "read", f"{team}/a/")
    grant(api, user.user, "read", f"{team}/b/")
    with watching(api, user.token) as events:
        create(api, f"{team}/secret")
        create(api, f"{team}/a/1")
        assert next(events).path == f"{team}/a/1"
        revoke(api, user.user, f"{team}/a/")
        describe(api, f"{team}/a/1")
        create(api, f"{team}/b/1")
        assert next(events).path == f"{team}/b/1"


@pytest.mark.parametrize("is_changed", [False, True])
def test_watch_of_one_repository_ends_when_its_grant_is_revoked(api, team, is_changed):
    create(api, team)
    user = add_user(api, "read", team)
    with watching(api, user.token, repository=team) as events:
        revoke(api, user.user, team)
        if is_changed:
            describe(api, team)
        with pytest.raises(grpc.RpcError, match="does not exist"):
            next(events)


def test_deletion_event_reaches_only_the_repositorys_readers(api, team):
    paths = [f"{team}/secret", f"{team}/plain", f"{team}-single"]
    _secret, plain, single = (create(api, path) for path in paths)
    user = add_user(api, "read", f"{team}/")
    grant(api, user.user, "none", paths[0])
    grant(api, user.user, "read", paths[2])
    for path in paths:
        delete(api, path)
    with watching(api, user.token, from_beginning=True) as events:
        seen = [next(events) for _ in range(3)]
    assert [(event.repository_id, event.kind) for event in seen] == [
        (plain, EVENT.KIND_REPOSITORY_CREATED),
        (plain, EVENT.KIND_REPOSITORY_DELETED),
        (single, EVENT.KIND_REPOSITORY_DELETED),
    ]


def test_a_fork_gives_no_hidden_refs_and_no_right_on_its_source(api, team, work):
    source, fork, url = f"{team}/source", f"{team}/own/fork", api.under_test.url
    source_id, oid = create(api, source), work.commit("first")
    work.git("push", url(source), "main")
    keep = ref_pb2.RefUpdate(name=b"refs/keep/1", new_oid=oid, expected_old_oid="")
    api.call(api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository=source, updates=[keep]))
    user = add_user(api, "write", f"{team}/own/")
    forking = (
        api.repositories.ForkRepository,
        PB.ForkRepositoryRequest(path=source, new_path=fork),
    )
    assert api.refused(*forking, user.token).code == "NOT_FOUND"
    grant(api, user.user, "read", source)
    api.call(*forking, user.token)

    refs = api.call(api.refs.ListRefs, ref_pb2.ListRefsRequest(repository=fork), user.token).refs
    assert [ref.name for ref in refs] == [b"refs/heads/main"]
    assert "refs/keep/1" not in refs_of(url(fork, user.token))
    assert "403" in work.git("push", url(source, user.token), "main:new", check=False).stderr

    def source_told():
        got = api.call(
            api.repositories.GetRepository, PB.GetRepositoryRequest(path=fork), user.token
        )
        with watching(api, user.token, repository=fork, from_beginning=True) as events:
            forks = listed(api, user.token, filter={"forked_from_id": source_id})
            return got.repository.forked_from_id, next(events).source_repository_id, forks

    assert source_told() == (source_id, source_id, [fork])
    revoke(api, user.user, source)
    assert source_told() == ("", "", [])
    assert reading(api, source, user.token) == "NOT_FOUND"
    delete(api, fork, user.token)


def test_repository_denied_to_a_global_reader_is_hidden_in_status_and_access_checks(
    api, team, monkeypatch
):
    create(api, team)
    user = add_user(api, "read")
    grant(api, user.user, "none", team)
    monkeypatch.setattr(
        api.under_test.edge.maintenance.pack_switch,
        "running",
        [("prune", team), ("prune", "an/other")],
    )
    status = str(api.call(api.cluster.GetStatus, cluster_pb2.GetStatusRequest(), user.token))
    assert "prune an/other" in status
    assert team not in status
    asked = [access_pb2.CheckAccessRequest(user=user.user, path=path) for path in (team, "absent")]
    hidden, absent = (api.call(api.access.CheckAccess, each, user.token) for each in asked)
    assert hidden == absent


def test_filtered_listing_ends_pages_early_and_leaks_no_path_in_its_page_token(
    api, team, monkeypatch
):
    user = add_user(api, "read", f"{team}/")
    for name in ("a", "b-secret", "c-secret", "d-secret", "e", "f", "g-WANTED", "h-wanted"):
        create(api, f"{team}/{name}")
        if "secret" in name:
            grant(api, user.user, "none", f"{team}/{name}")
    monkeypatch.setattr(listings, "_SCANNED_MAX", 2)
    monkeypatch.setattr(visible_repositories, "_BATCHES_MAX", 1)
    monkeypatch.setattr(api.under_test.edge.replica.reads, "_view", None)
    request, pages = PB.ListRepositoriesRequest(filter={"path_contains": "wanted"}), []
    while request.page_token or not pages:
        page = api.call(api.repositories.ListRepositories, request, user.token)
        pages.append([one.path for one in page.repositories])
        request.page_token = page.next_page_token
        assert b"secret" not in base64.urlsafe_b64decode(request.page_token)
    assert pages == [[], [f"{team}/h-wanted"], []]


def test_a_path_narrows_the_list_of_deleted_repositories(api, client, team, monkeypatch):
    paths = [f"{team}/{name}" for name in ("a", "a/b", "a-", "a0")]
    for path in paths:
        create(api, path)
        delete(api, path)
    request = PB.ListDeletedRepositoriesRequest(below=f"{team}/a/")
    page = api.call(api.repositories.ListDeletedRepositories, request)
    assert sorted(one.path for one in page.repositories) == paths[:2]
    monkeypatch.setattr(listings, "_FOUND_MAX", 1)
    monkeypatch.setattr(visible_repositories, "_BATCHES_MAX", 1)
    assert sorted(one.path for one in client.repositories.list_deleted(paths[0])) == paths[:2]


def test_repository_listing_ends_a_page_early_once_it_has_counted_many_refs(
    api, client, team, work, monkeypatch
):
    work.commit("first")
    work.git("push", api.under_test.url(f"{team}/a"), "main", "main:other")
    create(api, f"{team}/b")
    monkeypatch.setattr(listings, "_COUNTED_MAX", 1)
    pages = [page.items for page in client.repositories.list(f"{team}/").pages()]
    assert pages == [(client.repositories.get(f"{team}/{name}"),) for name in "ab"]
