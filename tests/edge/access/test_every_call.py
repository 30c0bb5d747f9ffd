"""Every method of the API checks the caller. A method that no set below names must refuse all."""

import pytest
from support.access import add_user, create, delete, grant, mint, rename, unique
from support.api.api_calls import METHODS
from support.api.api_methods import reads, request_at
from support.api.api_writes import call_any
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Refused

from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.v1 import ref_pb2, repository_pb2, rule_pb2

FILTERED = {
    "ListRepositories",
    "ListDeletedRepositories",
    "ListOperations",
    "CheckRepositoryExists",
    "GetPathUsage",
}
OF_THE_PAST = {"ListRefLog", "ListLfsFiles"}  # the reader is newer than the repository
READING = {method.name for method in reads()} - {"FsckRepository"} - OF_THE_PAST - FILTERED
READING |= {"MergeCheck", "UploadPack", "Watch", "MintToken", "GetCommitKeys"}
WRITING = {name.partition("/")[2] for name in METHODS if name.startswith("OperationService/")}
WRITING |= {"UpdateRefs", "BatchUpdateRefs", "DeleteRefs", "SetHead", "SetDefaultBranch"}
WRITING |= {"ReceivePack", "ListRules", "RestoreRefs", "UploadLfsFile", "DeleteLfsLock"}
WRITING |= OF_THE_PAST
# They name no path; test_filtered_calls.py and test_import_rights.py give them real ids.
BY_ID = {"UndeleteRepository", "GetOperation", "WaitOperation", "CancelOperation"}

every_method = pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)


@pytest.fixture(scope="module")
def tokens(api, tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("work") / "work")
    work.commit("first", {"README": "hello\n"})
    work.git("push", api.under_test.url("team/app"), "main", "main:other", "main:refs/tags/v1")
    create(api, "team/app2")
    create(api, "team/deleted")
    delete(api, "team/deleted")
    shut_out = add_user(api, "read", "team/")
    grant(api, shut_out.user, "none", "team/app")
    scraper = "token-of-a-scraper"
    users = {"admin": TOKEN, "prometheus": TokenDigest.of(scraper, "none")}
    api.under_test.edge.base.users_file.users = FileUsers(users)
    return {
        "scraper": scraper,
        "outsider": add_user(api).token,
        "another's token": mint(api, "team/app2", write=True),
        "shut out": shut_out.token,
        "reader": add_user(api, "read", "team/app").token,
        "writer": add_user(api, "write", "team/app").token,
    }


def answer(api, method, path, token):
    """The bytes of the answer, or the refusal."""
    request = request_at(method, path, api.under_test.address)
    try:
        data = b"".join(call_any(api, method, request, token))
    except Refused as refused:
        return refused
    if method.name == "GetPathUsage":  # it repeats the path
        data = data.replace(rule_pb2.GetPathUsageResponse(path=f"{path}/").SerializeToString(), b"")
    if method.name == "BatchUpdateRefs":
        return Refused.of_status(ref_pb2.BatchUpdateRefsResponse.FromString(data).items[0].error)
    return data


def is_refusal(method, told):
    return isinstance(told, Refused) and (
        told.code == "PERMISSION_DENIED"
        or told.text.startswith("repository 'team/")
        or (told.code == "NOT_FOUND" and method.name in BY_ID)
    )


@every_method
def test_a_method_serves_only_callers_with_the_right(api, tokens, method):
    told = {who: answer(api, method, "team/app", token) for who, token in tokens.items()}
    if method.name in FILTERED:
        assert told["outsider"] == told["scraper"] == b""
        return
    allowed = {"writer"} if method.name in WRITING else set()
    if method.name in READING:
        allowed = {"reader", "writer"}
    if method.name == "GetCaller":
        allowed = set(tokens)
    assert {who for who in told if not is_refusal(method, told[who])} == allowed, told


@every_method
def test_a_hidden_repository_answers_as_an_absent_one(api, tokens, method):
    def seen(path, token):
        told = answer(api, method, path, token)
        if isinstance(told, bytes):
            return told
        whole = (told.code, told.text, told.info.reason, sorted(told.info.metadata.items()))
        return repr(whole).replace(path, "PATH")

    for who in ("outsider", "another's token", "shut out"):
        assert seen("team/app", tokens[who]) == seen("team/absent", tokens[who]), who


@pytest.mark.parametrize(
    "name",
    [
        *("RepositoryService/GetRepository", "RepositoryService/DeleteRepository"),
        *("RepositoryService/UpdateRepository", "RefService/UpdateRefs", "RefService/ListRefs"),
        "RepositoryService/ExpireRepository",
        *("OperationService/CreateBranch", "TransferService/UploadPack", "EventService/Watch"),
    ],
)
def test_rename_after_the_access_check_gives_no_access_to_another_repository(
    api, name, monkeypatch
):
    path, secret, edge = unique("team/own"), unique("secret"), api.under_test.edge
    create(api, path)
    secret_id, user = create(api, secret), add_user(api, "admin", path)
    authorize = edge.access.guard.authorize

    async def then_swap(*arguments):
        await authorize(*arguments)
        monkeypatch.undo()
        for old, new in ((path, f"{path}-away"), (secret, path)):
            await api.under_test.loop.run_in_executor(None, rename, api, old, new)

    monkeypatch.setattr(edge.access.guard, "authorize", then_swap)
    text = answer(api, METHODS[name], path, user.token).text
    assert text.startswith(f"repository {path!r} does not exist (logged in as {user.user!r})")
    assert secret not in text
    found = api.call(api.repositories.GetRepository, repository_pb2.GetRepositoryRequest(path=path))
    assert found.repository.repository_id == secret_id
