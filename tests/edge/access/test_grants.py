"""Grants decide what users may do, through real git and through the API."""

import pytest
from support.access import add_user, create, grant, outcome, reading, rename, revoke
from support.cli import runner
from support.git import refs_of
from support.raw_http import request

from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import access_pb2, repository_pb2, user_pb2


def advertised(api, path, token, service="git-upload-pack"):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    target = f"/{path}.git/info/refs?service={service}"
    return request(api.under_test, "GET", target, headers=headers, authorized=False)


def role(api, user, path):
    answer = api.call(api.access.CheckAccess, access_pb2.CheckAccessRequest(user=user, path=path))
    return access_pb2.Role.Name(answer.role).removeprefix("ROLE_").lower()


def test_a_writer_pushes_and_a_reader_only_clones(api, team, work):
    writer, reader = add_user(api, "write", f"{team}/"), add_user(api, "read", f"{team}/")
    url = api.under_test.url
    first = work.commit("first")
    work.git("push", url(f"{team}/app", writer.token), "main")
    work.commit("second")
    refused = work.git("push", url(f"{team}/app", reader.token), "main", check=False)
    assert f"ask an admin for the role 'write' on '{team}/app'" in refused.stderr
    assert refs_of(url(f"{team}/app", reader.token))["refs/heads/main"] == first
    assert role(api, writer.user, f"{team}/app") == "admin"


@pytest.mark.parametrize("service", ["git-upload-pack", "git-receive-pack"])
def test_an_outsider_cannot_tell_whether_a_repository_exists(api, team, service):
    tokens = [None, "wrong", add_user(api).token]

    def answers():
        found = [advertised(api, f"{team}/app", token, service) for token in tokens]
        return [(answer.status, answer.body) for answer in found]

    before = answers()
    create(api, f"{team}/app")
    assert answers() == before
    assert [status for status, _ in before] == [401, 401, 404]


def test_a_public_repository_keeps_its_writers_and_takes_no_anonymous_push(api, team, work):
    path, writer = f"{team}/app", add_user(api, "write", f"{team}/")
    create(api, path)
    grant(api, "@anyone", "read", path)
    first = work.commit("first")
    work.git("push", api.under_test.url(path, writer.token), "main")
    work.git("clone", f"http://{api.under_test.address}/{path}", "copy")
    assert work.git("-C", "copy", "rev-parse", "HEAD").stdout.strip() == first
    grant(api, "@anyone", "write", path)
    assert advertised(api, path, None, "git-receive-pack").status == 401
    revoke(api, "@anyone", path)
    assert advertised(api, path, None).status == 401


def test_most_specific_grant_per_subject_applies_and_the_highest_role_wins(api, team):
    user, path = add_user(api, "write", f"{team}/"), f"{team}/secret/app"
    create(api, path)
    grant(api, user.user, "none", f"{team}/secret/")
    assert reading(api, path, user.token) == "NOT_FOUND"
    api.call(api.users.SetGroupMember, user_pb2.SetGroupMemberRequest(group=team, user=user.user))
    grant(api, f"@{team}", "read", f"{team}/")
    assert reading(api, path, user.token) == "OK"
    why = api.call(api.access.CheckAccess, access_pb2.CheckAccessRequest(user=user.user, path=path))
    assert why.role == access_pb2.ROLE_READ
    assert {(g.subject, g.path) for g in why.grants} == {
        (f"@{team}", f"{team}/"),
        (user.user, f"{team}/secret/"),
    }


def test_a_grant_follows_a_rename_and_ends_with_a_deletion(api, team):
    old, new = f"{team}/app", f"{team}/moved"
    repository_id = create(api, old)
    user = add_user(api, "read", old)
    rename(api, old, new)
    create(api, old)
    assert [reading(api, path, user.token) for path in (old, new)] == ["NOT_FOUND", "OK"]
    api.call(api.repositories.DeleteRepository, repository_pb2.DeleteRepositoryRequest(path=new))
    back = repository_pb2.UndeleteRepositoryRequest(repository_id=repository_id)
    api.call(api.repositories.UndeleteRepository, back)
    assert reading(api, new, user.token) == "NOT_FOUND"


def test_folder_admin_cannot_grant_outside_the_folder_or_make_it_public(api, team):
    lead, other, root = add_user(api, "admin", f"{team}/"), add_user(api), add_user(api, "admin")
    grant(api, other.user, "read", f"{team}/sub/", lead.token)
    for subject, path in ((other.user, "/"), (other.user, f"{team}2/"), ("@anyone", f"{team}/")):
        assert outcome(grant, api, subject, "read", path, lead.token) == "PERMISSION_DENIED"
    grant(api, root.user, "none", f"{team}/", lead.token)
    revoke(api, root.user, f"{team}/", root.token)  # an admin from above cannot be shut out


def test_replaying_another_users_create_request_gives_no_admin_role(api, team):
    asked = repository_pb2.CreateRepositoryRequest(
        path=f"{team}/app", request_id=str(new_request_uuid())
    )
    api.call(api.repositories.CreateRepository, asked)
    user = add_user(api, "write", f"{team}/")
    assert (
        "another caller" in api.refused(api.repositories.CreateRepository, asked, user.token).text
    )
    assert role(api, user.user, asked.path) == "write"


def test_grants_are_listed_in_pages_below_a_path(api, team):
    create(api, f"{team}/app")
    paths = [f"{team}/", f"{team}/app", f"{team}/ü b/"]
    wanted = sorted((add_user(api, "read", path).user, path) for path in paths)
    add_user(api, "read", f"{team}2/")

    def listed(**fields):
        page = api.call(api.access.ListGrants, access_pb2.ListGrantsRequest(page_size=2, **fields))
        rest = page.next_page_token and listed(**fields | {"page_token": page.next_page_token})
        return [*((g.subject, g.path) for g in page.grants), *rest]

    assert listed(path=f"{team}/") == wanted
    assert listed(subject=wanted[1][0]) == [wanted[1]]
    assert [path for _, path in listed(path=f"{team}/app.git")] == [f"{team}/app"]


def test_advice_for_a_wide_grant_says_that_it_covers_all_repositories(api, team, tmp_path):
    reader = add_user(api, "read", f"{team}/")
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)

    refused = run("cluster", "health", QUOREPO_TOKEN=reader.token)
    assert "'read' on '/', which applies to all repositories" in refused.stderr
    refused = run("repo", "create", f"{team}/app", QUOREPO_TOKEN=reader.token)
    assert f"on '{team}/', which applies to all repositories in that folder" in refused.stderr
    assert "all repositories" in run("access", "grant", reader.user, "read", "/").stderr
