"""A released node refuses each option that it does not know, and changes nothing."""

import pytest
import urllib3
from support.issuers import KEYS, pem
from support.waiting import eventually

from quorepo import errors
from quorepo.types import FileAction, MirrorFolder, Resolved, Signature
from quorepo.v1 import access_pb2, commit_pb2, common_pb2, diff_pb2, operation_pb2, ref_pb2
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide

pytestmark = pytest.mark.system

RELEASE = {release.version: release for release in RELEASES}
ADA = Signature("Ada", "ada@example.org")
PERSON = commit_pb2.Signature(name=b"Ada", email=b"ada@example.org")
FOREIGN = {
    "repository": "app",
    "foreign": common_pb2.ForeignRevision(repository="fork", revision=b"topic"),
}
TO = "refs/merge-requests/1/merge"
DIFF = "--- /dev/null\n+++ b/new\n@@ -0,0 +1 @@\n+text\n"
RANGE = diff_pb2.DiffRange(base=b"main")

# A row is a request, or a function of the client. `app` has the branches `main` and `topic`, each
# with a commit that the other lacks; `fork` is its fork.
ROWS = {
    "moment GetRepository": lambda client: client.repositories.get("app.git/at/1.1"),
    "follow": lambda client: list(client.commits.list("app", paths=["file0"], follow=True)),
    "expiring users": lambda client: list(client.users.expiring()),
    "past_open": lambda client: client.repositories.update("app", past_open=True),
    "quota": lambda client: client.rules.set("/", "*", no_force=True, max_repositories=1),
    "also_read": lambda client: client.access.mint_token("fork", write=True, also_read="app"),
    "to_ref of a commit": lambda client: client.operations.commit_files(
        "app", "main", [FileAction("write", "new", b"")], message="add", author=ADA, to_ref=TO
    ),
    "to_ref of a merge": lambda c: c.operations.merge(
        "app", "main", "topic", author=ADA, to_ref=TO
    ),
    "to_ref of a rebase": lambda client: client.operations.rebase(
        "app", "topic", "main", committer=ADA, to_ref=TO
    ),
    "to_ref of a revert": lambda c: c.operations.revert(
        "app", "main", "main", author=ADA, to_ref=TO
    ),
    "resolutions": lambda client: client.operations.cherry_pick(
        "app", "main", "topic", committer=ADA, resolved=Resolved("1" * 40, "2" * 40, [])
    ),
    "check of a revert": lambda c: c.operations.merge_check(
        "app", "main", "main", operation="revert"
    ),
    "text of conflicts": lambda c: c.operations.merge_check("app", "main", "topic", with_text=True),
    "diff": lambda client: client.operations.apply_patch("app", "main", DIFF, author=ADA),
    "mails": lambda client: client.operations.apply_patch(
        "app", "main", "From: Ada <ada@example.org>\n\n" + DIFF, committer=ADA
    ),
    "parents": lambda client: client.operations.commit_files(
        "app", "new", [FileAction("write", "new", b"")], message="add", author=ADA, parents=[]
    ),
    "submodule": lambda client: client.operations.commit_files(
        "app", "main", [FileAction("write", "lib", b"1" * 40, 0o160000)], message="a", author=ADA
    ),
    "end at creation": lambda client: client.repositories.create("new", expires_in_s=60),
    "end of a fork": lambda client: client.repositories.fork("app", "new", expires_in_s=60),
    "end": lambda client: client.repositories.expire("app", 60),
    "fork of some refs": lambda client: client.repositories.fork("app", "new", only="main"),
    "separate fork": lambda client: client.repositories.fork("app", "new", separate=True),
    "limited token of a fork": lambda client: client.repositories.fork_with_token(
        "app", "new", write=True, refs="topic"
    ),
    "limited token of a new repository": lambda client: client.repositories.create_with_token(
        "new", write=True, refs="topic"
    ),
    "limited MintToken": lambda client: client.access.mint_token("app", write=True, refs="topic"),
    "FetchRef": operation_pb2.FetchRefRequest(name=b"fetched", **FOREIGN),
    "foreign Merge": operation_pb2.MergeRequest(branch=b"main", author=PERSON, **FOREIGN),
    "foreign MergeCheck": operation_pb2.MergeCheckRequest(target=b"main", **FOREIGN),
    "foreign CherryPick": operation_pb2.CherryPickRequest(
        branch=b"main", committer=PERSON, **FOREIGN
    ),
    "foreign Rebase": operation_pb2.RebaseRequest(branch=b"main", committer=PERSON, **FOREIGN),
    "foreign Diff": lambda client: list(client.call(diff_pb2.DiffRequest(range=RANGE, **FOREIGN))),
    "foreign ListChangedPaths": diff_pb2.ListChangedPathsRequest(range=RANGE, **FOREIGN),
    "foreign GetDiffStats": diff_pb2.GetDiffStatsRequest(range=RANGE, **FOREIGN),
    "foreign ListCommits": commit_pb2.ListCommitsRequest(revisions=[b""], **FOREIGN),
    "foreign CountCommits": commit_pb2.CountCommitsRequest(exclusions=[b""], **FOREIGN),
    "foreign CountDivergingCommits": commit_pb2.CountDivergingCommitsRequest(
        left=b"main", **FOREIGN
    ),
    "foreign FindMergeBase": ref_pb2.FindMergeBaseRequest(commits=[b"main", b""], **FOREIGN),
}


@pytest.fixture(scope="module")
def client(pytestconfig, tmp_path_factory):
    program = provide(RELEASE["0.4.0"], pytestconfig.cache.mkdir("released"))
    folder = tmp_path_factory.mktemp("options") / "demo"
    with MixedDemo(folder, program, nodes=1) as demo, demo.client("n1") as client:
        client.repositories.create("app")
        for number, branch in enumerate(("main", "topic", "main")):
            action = FileAction("write", f"file{number}", b"text\n")
            client.operations.commit_files("app", branch, [action], message="add", author=ADA)
        client.repositories.fork("app", "fork")
        yield client


def state(client):
    return list(client.repositories.list())


@pytest.mark.parametrize("name", ROWS)
def test_a_released_node_refuses_a_new_option(client, name):
    row, before = ROWS[name], state(client)
    with pytest.raises(errors.ApiError) as refused:
        row(client) if callable(row) else client.call(row)
    assert (refused.value.reason, refused.value.conclusion) == ("NODE_TOO_OLD", "rejected")
    assert state(client) == before


def test_a_node_of_0_5_0_refuses_ci_identities(pytestconfig, tmp_path):
    program = provide(RELEASE["0.5.0"], pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, nodes=1) as demo, demo.client("n1") as client:
        access, url, key = client.access, demo.nodes["n1"].http, pem(KEYS["EdDSA"]())
        before = access.add_issuer("forge", key, below="team/").issuer
        for row in (
            lambda: access.add_oidc_issuer("ci", url),
            lambda: access.add_oidc_issuer("forge", url, jwks="{}", replace=True),
            lambda: access.bind("forge", "read", claims={"sub": "job"}, repositories="app"),
            lambda: access.unbind("forge", "read"),
        ):
            with pytest.raises(errors.ApiError) as refused:
                row()
            assert (refused.value.reason, refused.value.conclusion) == ("NODE_TOO_OLD", "rejected")
        with_key = {"name": "ci", "url": url, "public_keys": [key]}
        with pytest.raises(errors.InvalidArgument):
            client.call(access_pb2.AddIssuerRequest(issuer=with_key))
        assert access.issuers() == (before,)


def test_a_node_of_0_6_0_refuses_a_ban(pytestconfig, tmp_path):
    program = provide(RELEASE["0.6.0"], pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, nodes=1) as demo, demo.client("n1") as client:
        with pytest.raises(errors.ApiError) as refused:
            client.rules.set("/", "*", max_repositories=1, no_webhooks=True)
        assert (refused.value.reason, refused.value.conclusion) == ("NODE_TOO_OLD", "rejected")
        assert list(client.rules.list()) == []


def test_a_node_of_0_7_0_refuses_an_erasure(pytestconfig, tmp_path, work):
    program = provide(RELEASE["0.7.0"], pytestconfig.cache.mkdir("released"))
    options = ["--set=storage.prune_grace_s=0", "--set=storage.prune=false"]
    with (
        MixedDemo(tmp_path / "demo", program, *options, nodes=1) as demo,
        demo.client("n1") as client,
    ):
        work.commit("first")
        work.commit("leak")
        for change in ("main", "+main~:main", "main~:refs/tags/later"):
            work.git("push", demo.url("n1", "app"), change)
        before = state(client)
        for dry_run in (True, False):
            with pytest.raises(errors.ApiError) as refused:
                client.repositories.erase("app", dry_run=dry_run)
            assert (refused.value.reason, refused.value.conclusion) == ("NODE_TOO_OLD", "rejected")
        done = demo.cli("repo", "prune", "app", "--erase", "--yes", check=False)
        assert (done.returncode, "erase needs a node of level 13" in done.stderr) == (1, True), (
            done.stderr
        )
        for name, status in (("PruneRepository", 400), ("PruneRepositoryAtLevel13", 501)):
            url = f"{demo.nodes['n1'].http}/quorepo.v1.RepositoryService/{name}"
            headers, body = (
                {"Authorization": f"Bearer {demo.token}"},
                {"path": "app", "erase": True},
            )
            assert urllib3.request("POST", url, json=body, headers=headers).status == status
        assert state(client) == before
        assert client.repositories.prune("app").objects_dropped, "a dropped option would have shown"


def test_a_node_of_0_7_0_and_level_12_refuse_a_cache(pytestconfig, tmp_path):
    program = provide(RELEASE["0.7.0"], pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, "--set=imports.allow_http=true") as demo:
        eventually(lambda: demo.levels("n1")[0] == 12)
        demo.switch("n2", OURS)
        for node, reason in ("n1", "NODE_TOO_OLD"), ("n2", "REJECTED"):
            with demo.client(node) as client:
                for option in "on_demand", "forge_decides":
                    folder = MirrorFolder(repositories=("acme/*",), **{option: True})
                    with pytest.raises(
                        errors.ApiError, match=f"{option} needs .*level 13"
                    ) as refused:
                        client.mirrors.add("forge/", demo.nodes["n3"].http, "pull", folder=folder)
                    assert (refused.value.reason, refused.value.conclusion) == (reason, "rejected")
                assert list(client.mirrors.list()) == []


def test_a_node_of_0_12_0_and_level_14_refuse_protected_files(pytestconfig, tmp_path):
    program = provide(RELEASE["0.12.0"], pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program) as demo:
        eventually(lambda: demo.levels("n1")[0] == 14)
        demo.switch("n2", OURS)
        for node, reason in ("n1", "NODE_TOO_OLD"), ("n2", "REJECTED"):
            with demo.client(node) as client:
                with pytest.raises(errors.ApiError, match="level 15") as refused:
                    client.rules.set("/", "*", no_force=True, protected_files=".github/")
                assert (refused.value.reason, refused.value.conclusion) == (reason, "rejected")
                assert list(client.rules.list()) == []


def test_an_agent_is_told_that_0_7_0_cannot_refuse_an_ambiguous_patch(pytestconfig, tmp_path):
    pytest.importorskip("mcp", reason="the extra mcp is not installed")
    from quorepo.rpc.cli.mcp.tools import Writes

    program = provide(RELEASE["0.7.0"], pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, nodes=1) as demo, demo.client("n1") as client:
        client.repositories.create("app")
        answer = Writes(client, ADA).apply_patch("app", "main", "Add", DIFF)
        assert "too old" in answer["warnings"][0]
        assert (answer["branch_created"], answer["files"][0]["new_bytes"]) == (True, 5)


def test_a_node_of_0_8_0_refuses_single_sign_on(pytestconfig, tmp_path):
    program = provide(RELEASE["0.8.0"], pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, nodes=1) as demo, demo.client("n1") as client:
        for option in ("client_id", "scopes", "name_claim"):
            with pytest.raises(errors.ApiError) as refused:
                client.access.add_oidc_issuer("sso", demo.nodes["n1"].http, **{option: "openid"})
            assert (refused.value.reason, refused.value.conclusion) == ("NODE_TOO_OLD", "rejected")
        assert client.access.issuers() == ()
