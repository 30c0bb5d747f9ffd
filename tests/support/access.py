"""Users, grants and repositories on an edge under test, made through its API by the admin."""

import uuid

from quorepo.v1 import access_pb2, repository_pb2, user_pb2
from support import raw_http
from support.edge import TOKEN
from support.grpc_api import Api, Refused


def unique(start: str) -> str:
    return f"{start}-{uuid.uuid4().hex[:8]}"


def add_user(api: Api, role: str = "", path: str = "/") -> user_pb2.NewCredential:
    """A new user (`.user`, `.token`, `.id`), with a grant if a role is given."""
    made = api.call(api.users.AddUser, user_pb2.AddUserRequest(user=unique("user")))
    if role:
        grant(api, made.user, role, path)
    return made


def grant(api: Api, subject: str, role: str, path: str, token: str = TOKEN) -> None:
    request = access_pb2.SetGrantRequest(subject=subject, role=f"ROLE_{role.upper()}", path=path)
    api.call(api.access.SetGrant, request, token)


def revoke(api: Api, subject: str, path: str, token: str = TOKEN) -> None:
    request = access_pb2.RevokeGrantRequest(subject=subject, path=path)
    api.call(api.access.RevokeGrant, request, token)


def mint(api: Api, path: str, token: str = TOKEN, **options) -> str:
    request = access_pb2.MintTokenRequest(path=path, options=options)
    return api.call(api.access.MintToken, request, token).token


def create(api: Api, path: str, token: str = TOKEN) -> str:
    """Gives the id of the new repository."""
    request = repository_pb2.CreateRepositoryRequest(path=path)
    return api.call(api.repositories.CreateRepository, request, token).repository.repository_id


def rename(api: Api, path: str, new_path: str, token: str = TOKEN) -> None:
    request = repository_pb2.RenameRepositoryRequest(
        path=path, new_path=new_path, allow_weaker=True
    )
    api.call(api.repositories.RenameRepository, request, token)


def delete(api: Api, path: str, token: str = TOKEN) -> None:
    request = repository_pb2.DeleteRepositoryRequest(path=path)
    api.call(api.repositories.DeleteRepository, request, token)


def undelete(api: Api, repository_id: str, path: str = "", token: str = TOKEN) -> None:
    request = repository_pb2.UndeleteRepositoryRequest(
        repository_id=repository_id, path=path, allow_weaker=True
    )
    api.call(api.repositories.UndeleteRepository, request, token)


def fork(api: Api, path: str, new_path: str, separate: bool = False, token: str = TOKEN) -> None:
    target = repository_pb2.ForkTarget(path=new_path, separate=separate)
    request = repository_pb2.ForkRepositoryRequest(path=path, fork_target=target)
    api.call(api.repositories.ForkRepository, request, token)


def git_request(api: Api, token: str, target: str, body: bytes | None = None) -> raw_http.Answer:
    """A GET, or a push of `body`. An empty token sends no credential."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    headers["Content-Type"] = raw_http.PUSH_TYPE
    method = "POST" if body else "GET"
    return raw_http.request(api.under_test, method, target, body, headers, authorized=False)


def can_fetch(api: Api, path: str, token: str) -> bool:
    return git_request(api, token, f"/{path}.git/info/refs?service=git-upload-pack").status == 200


def push_tag(api: Api, path: str, token: str = TOKEN) -> tuple[bool, str]:
    """Pushes a new tag. Returns whether it was accepted, and all that the server said."""
    ref = unique("refs/tags/tag")
    body = raw_http.commands(f"{raw_http.ZERO} {raw_http.blob_id(b'')} {ref}")
    body += raw_http.pack(raw_http.blob_entry(b""))
    answer = git_request(api, token, f"/{path}.git/git-receive-pack", body)
    return answer.status == 200 and f"ok {ref}" in answer.report(), answer.body.decode()


def revoke_token(api: Api, credential: user_pb2.NewCredential) -> None:
    request = user_pb2.RevokeTokenRequest(user=credential.user, id=credential.id)
    api.call(api.users.RevokeToken, request)


def listed(api: Api, token: str, **fields) -> list[str]:
    """The paths on all pages of a listing."""
    request, paths = repository_pb2.ListRepositoriesRequest(page_size=2, **fields), []
    while True:
        page = api.call(api.repositories.ListRepositories, request, token)
        paths += [repository.path for repository in page.repositories]
        if not page.next_page_token:
            return paths
        request.page_token = page.next_page_token


def outcome(function, *arguments, **named) -> str:
    """OK, or the code of the refusal."""
    try:
        function(*arguments, **named)
    except Refused as refused:
        return refused.code
    return "OK"


def reading(api: Api, path: str, token: str, *, local: bool = False) -> str:
    """The outcome of a small read."""
    request = repository_pb2.GetRepositoryRequest(path=path)
    if local:
        request.consistency.local.SetInParent()
    return outcome(api.call, api.repositories.GetRepository, request, token)
