"""`quorepo mcp`, as the SDK's own client sees it."""

import json
import sys
import uuid

import pytest
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.levels import raise_level, starting_at

from quorepo.types import FileAction, Signature

mcp = pytest.importorskip("mcp", reason="the extra mcp is not installed")
WRITES = {"fork", "commit", "apply_patch", "merge", "undo"}
ADA = Signature("Ada", "ada@example.org")


def connect(endpoint, home, *flags, token=TOKEN):
    env = {"HOME": str(home), "QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": token}
    args = ["-m", "quorepo", "mcp", "--author", "Ada <ada@example.org>", *flags]
    return mcp.Client(mcp.StdioServerParameters(command=sys.executable, args=args, env=env))


def caller(agent, app):
    async def call(tool, repository=app, fails=False, **arguments):
        where = {"repository": repository} if repository else {}
        result = await agent.call_tool(tool, where | arguments)
        text = result.content[0].text
        assert result.is_error == fails, text
        return text if fails else json.loads(text)

    return call


async def test_an_agent_reads_forks_merges_and_undoes(client, endpoint, team, tmp_path):
    app, fork = f"{team}/app", f"{team}/fork"
    client.repositories.create(app, default_branch="main")
    async with connect(endpoint, tmp_path) as agent:
        call = caller(agent, app)
        tools = (await agent.list_tools()).tools
        assert {tool.name for tool in tools if not tool.annotations.read_only_hint} == WRITES
        files = {f"f{n}": "old\n" for n in range(110)} | {"long": "€" * 15000, "binary": "\0"}
        first = await call("commit", branch="main", message="One", files=files)
        one = await call("list_files")
        two = await call("list_files", page=one["next_page"])
        assert [row["path"] for row in one["items"] + two["items"]] == sorted(files)
        one = await call("read_file", path="long")
        two = await call("read_file", path="long", offset=one["next_offset"])
        assert (one["text"] + two["text"], two["next_offset"]) == (files["long"], None)
        assert "is binary" in await call("read_file", path="binary", fails=True)
        assert "no argument branch" in await call("log", branch="side", fails=True)
        found = await call("search", pattern="old")
        assert len(found["items"]) == 100
        rest = await call("search", pattern="old", offset=found["next_offset"])
        assert [row["path"] for row in found["items"] + rest["items"]] == sorted(files)[1:-1]
        assert (rest["next_offset"], rest["truncated_by"]) == (None, "")

        await call("fork", new_path=fork)
        assert len((await call("list_repositories", None, prefix=f"{team}/"))["items"]) == 2
        await call("commit", fork, branch="main", message="Two", files={"f0": "new\n", "f1": None})
        patch = (await call("diff", base="main", head="main", source_repository=fork))["text"]
        side = await call("apply_patch", branch="side", start="main", message="Two", patch=patch)
        assert client.blobs.file(app, "f0", "side").data == b"new\n"
        merged = await call("merge", branch="main", source="main", source_repository=fork)
        assert [row["message"].strip() for row in (await call("log"))["items"]] == ["Two", "One"]

        stale = await call("undo", branch="main", expected_oid=first["commit"], fails=True)
        assert "MISMATCH" in stale
        for request_id in [str(uuid.uuid4())] * 2:
            await call("undo", branch="main", expected_oid=merged["commit"], request_id=request_id)
        await call("undo", branch="side", expected_oid=side["commit"])
        assert [row["oid"] for row in (await call("list_refs"))["items"]] == [first["commit"]]


async def test_mcp_tools_handle_file_modes_long_lines_and_merge_conflicts(
    client, endpoint, team, tmp_path
):
    app = f"{team}/app"
    client.repositories.create(app, default_branch="main")
    async with connect(endpoint, tmp_path) as agent:
        call = caller(agent, app)

        async def commit(branch, **files):
            return (await call("commit", branch=branch, message="Edit", files=files))["commit"]

        await commit("main", wide=("€" * 300 + "\n") * 90, long=f"{'pin':>600}\n{'pin':>5003}\n")
        page = await call("search", pattern="€")
        assert len(page["items"]) == page["next_offset"] == 36
        near, far = (await call("search", pattern="pin"))["items"]
        assert near["text"].endswith("pin")
        assert "at byte 5001" in far["text"]

        await commit("main", late_zero="text\n" * 2000 + "\0")
        assert "+text" in (await call("diff", base="main~1", head="main"))["text"]

        patch = "".join(
            f"diff --git a/{name} b/{name}\nnew file mode {mode}\n--- /dev/null\n+++ b/{name}\n"
            "@@ -0,0 +1 @@\n+long\n"
            for name, mode in [("run", 100755), ("link", 120000)]
        )
        await call("apply_patch", branch="main", message="Modes", patch=patch)
        assert {"path": "link", "type": "symlink"} in (await call("list_files"))["items"]
        refusal = await call("commit", branch="main", message="M", files={"link": ""}, fails=True)
        assert "use apply_patch" in refusal
        assert "--mode" not in refusal

        theirs = await commit("side", run="theirs", wide=None)
        ours = await commit("main", run="ours", wide="ours")
        conflict = await call("merge", branch="main", source="side", fails=True)
        assert f"expected_oid {ours} and source {theirs}; 2 of 2 paths: ['run', 'wide']" in conflict
        merge = {"branch": "main", "resolutions": {"run": "both", "wide": None}}
        newer = await commit("main", run="newer")
        for source, oid, cause in [("side", newer, "commit ids"), (theirs, ours, "MISMATCH")]:
            assert cause in await call(
                "merge", source=source, expected_oid=oid, fails=True, **merge
            )
        await call("merge", source=theirs, expected_oid=newer, **merge)
        merged = await call("read_file", path="run")
        assert (merged["text"], merged["type"]) == ("both", "executable")
        assert "NOT_FOUND" in await call("read_file", path="wide", fails=True)


async def test_agent_resolves_the_conflict_of_a_new_file_in_a_moved_folder(
    client, endpoint, team, tmp_path
):
    client.repositories.create(app := f"{team}/app", default_branch="main")
    async with connect(endpoint, tmp_path) as agent:
        call = caller(agent, app)

        async def commit(branch, files, **more):
            return (await call("commit", branch=branch, message="M", files=files, **more))["commit"]

        await commit("main", {"old/a": "a\n"})
        theirs = await commit("side", {"old/b": "b\n"}, start="main")
        ours = await commit("main", {"old/a": None, "new/a": "a\n"})
        conflict = await call("merge", branch="main", source="side", fails=True)
        assert "new/b is new in a moved folder, and may belong at old/b; side theirs" in conflict
        resolutions = [{"path": "new/b", "side": "theirs"}]
        await call(
            "merge", branch="main", source=theirs, expected_oid=ours, resolutions=resolutions
        )
        assert (await call("read_file", path="new/b"))["text"] == "b\n"


async def test_read_only_mode_offers_no_write_tools_and_a_wrong_token_is_refused(
    endpoint, tmp_path
):
    async with connect(endpoint, tmp_path, "--read-only", token="x" * 40) as agent:
        assert not WRITES & {tool.name for tool in (await agent.list_tools()).tools}
        result = await agent.call_tool("list_repositories", {})
        assert result.is_error
        assert "UNAUTHENTICATED" in result.content[0].text


BIG = "".join(f"setting_{n} = compute('value', {n})\n" for n in range(1, 8001))


@pytest.fixture
def app(client, team):
    client.repositories.create(f"{team}/app", default_branch="main")
    write(client, f"{team}/app", big=BIG.encode(), dos=b"\xe4\r\na\r\nb\r\na\r\nb\r\n")
    return f"{team}/app"


def write(client, app, **files):
    actions = [FileAction("write", path, data) for path, data in files.items()]
    client.operations.commit_files(app, "main", actions, message="Write", author=ADA)


def in_process(client):
    from quorepo.rpc.cli.mcp.server import make_server

    return mcp.Client(make_server(client, ADA))


def edit(old, new, path="big", branch="main"):
    files = [{"path": path, "old_text": old, "new_text": new}]
    return {"branch": branch, "message": "Edit", "files": files}


async def test_editing_and_merging_one_line_of_a_large_file_takes_a_few_kilobytes(client, app):
    async with in_process(client) as agent:
        call = caller(agent, app)
        found = await call("search", pattern="setting_6900 ")
        read = await call("read_file", path="big", start_line=found["items"][0]["line"])
        assert read["text"].splitlines() == BIG.splitlines()[6899:6999]
        assert read["total_lines"] == 8000
        change = edit("6900)", "1)", branch="side") | {"request_id": str(uuid.uuid4())}
        side = await call("commit", **change)
        assert await call("commit", **change) == side
        other = change | edit("6901)", "1)", branch="side")
        assert "belongs to another request" in await call("commit", fails=True, **other)
        (file,) = side["files"]
        assert (side["branch_created"], file["lines_added"], file["lines_removed"]) == (True, 1, 1)
        ours = await call("commit", **edit("6900)", "2)"))
        conflict = await call("merge", branch="main", source="side", fails=True)
        assert len(json.dumps([found, read, side, conflict])) < 6000
        merge = {"branch": "main", "source": side["commit"], "expected_oid": ours["commit"]}
        half = edit("setting_1 ", "x ")["files"]
        refusal = await call("merge", resolutions=half, fails=True, **merge)
        assert "remove all its markers" in refusal
        assert "allow_markers" not in refusal
        marked = conflict.partition("big, line 6900:\n")[2]
        await call("merge", resolutions=edit(marked, "both\n")["files"], **merge)
        lines = BIG.splitlines(keepends=True)
        assert client.blobs.file(app, "big").data.decode() == BIG.replace(lines[6899], "both\n")

        cut = await call("commit", branch="main", message="Cut", files={"big": BIG[:2000]})
        assert "to 2000 bytes" in cut["warnings"][0]
        write(client, app, other=b"")
        assert (await call("merge", branch="side", source="main"))["file_count"] == 2


async def test_edit_must_match_exactly_once_and_does_not_overwrite_a_newer_change(
    client, app, monkeypatch
):
    async with in_process(client) as agent:
        call = caller(agent, app)
        for old, new, cause in [
            ("a", "", "and at line 4"),
            ("x", "", "not have"),
            ("b\na", "ü", "not UTF-8"),
            ("a", None, "one of"),
        ]:
            change = edit(old, new, "dos") | {"request_id": str(uuid.uuid4())}
            assert cause in await call("commit", fails=True, **change)
        await call("commit", **edit("b\na", "c\nd", "dos"))
        assert client.blobs.file(app, "dos").data == b"\xe4\r\na\r\nc\r\nd\r\nb\r\n"
        get = client.blobs.get

        def overtaken(*arguments, **options):
            write(client, app, dos=b"newer")
            return get(*arguments, **options)

        with monkeypatch.context() as patched:
            patched.setattr(client.blobs, "get", overtaken)
            assert "expected" in await call("commit", fails=True, **edit("c", "e", "dos"))
        assert client.blobs.file(app, "dos").data == b"newer"
        write(client, app, dos=b"a\r\nbbb\n")
        assert "line 2 twice" in await call("commit", fails=True, **edit("bb", "", "dos"))
        await call("commit", **edit("a", "x\ny", "dos"))
        assert client.blobs.file(app, "dos").data == b"x\r\ny\r\nbbb\n"


async def test_loose_tool_arguments_are_accepted_or_refused_with_an_explanation(client, app):
    async with in_process(client) as agent:
        call = caller(agent, app)
        schemas = json.dumps([tool.input_schema for tool in (await agent.list_tools()).tools])
        for refused in ('""', "anyOf", "$ref", "additionalProperties", "null"):
            assert refused not in schemas
        assert '"old_text"' in schemas
        for paths in ("big", '["big"]', ["./big"], ["/big"], ".", None):
            assert (await call("search", pattern="_77 ", paths=paths, revision=""))["items"]
        for tool, more in {
            "search": {"pattern": "a"},
            "log": {},
            "diff": {"base": "", "head": "main"},
        }.items():
            assert "glob" in await call(tool, paths="*.py", fails=True, **more)
            assert "no path" in (await call(tool, paths="bug", **more))["warning"]
        assert "regex" in (await call("search", pattern="a|b"))["warning"]
        assert "refs/" in await call("list_refs", prefix="main", fails=True)
        assert "8000 lines" in await call("read_file", path="big", start_line=8001, fails=True)
        commit, one = {"branch": "main", "message": "M"}, {"path": "new", "content": "{}"}
        for name in ("text", "content"):
            files = {"path": name, name: "{}"}
            assert "send a list" in await call("commit", files=files, fails=True, **commit)
        await call("commit", files={"text": "{}"}, **commit)
        assert "content already" in await call("commit", files={"text": "{}"}, fails=True, **commit)
        deletion = {"path": "big", "delete": True}
        for files in (deletion, *edit("6900)", "1)")["files"]):
            assert "send a list" in await call("commit", files=files, fails=True, **commit)
        for files in ([one], {"new": None}):
            made = await call("commit", files=json.dumps(files), **commit)
            assert (made["file_count"], made["warnings"]) == (1, [])


async def test_resolution_by_side_commits_that_sides_content_not_the_word_ours(client, app):
    async with in_process(client) as agent:
        call, merge = caller(agent, app), {"branch": "main"}
        for branch, name in [("side", "source"), ("main", "expected_oid")]:
            files = dict.fromkeys("abc", branch)
            merge[name] = (await call("commit", branch=branch, message="M", files=files))["commit"]
        a, b = {"path": "a", "side": "ours"}, {"path": "b", "side": "theirs"}
        c = {"path": "c", "text": "ours", "side": ""}
        for wrong, cause in [
            ({"a": "ours", "b": "x", "c": "x"}, "send a list"),
            ([a | {"text": "x"}, b, c], "only one"),
            ([a, b, c, {"path": "a", "text": "x"}], "INVALID_ARGUMENT"),
        ]:
            assert cause in await call("merge", resolutions=wrong, fails=True, **merge)
        await call("merge", resolutions=[a, b, c], **merge)
        assert [client.blobs.file(app, path).data for path in "abc"] == [b"main", b"side", b"ours"]


async def test_read_file_page_reports_its_line_range(client, app):
    write(client, app, wide=("a\n" + "€" * 15000).encode(), empty=b"")
    async with in_process(client) as agent:
        call, lines = caller(agent, app), BIG.splitlines(keepends=True)
        span = {"path": "big", "start_line": 3000, "end_line": 4000}
        one = await call("read_file", **span)
        two = await call("read_file", offset=one["next_offset"], **span)
        assert (one["text"] + two["text"], two["next_offset"]) == ("".join(lines[2999:4000]), None)
        for page in (one, two):
            assert page["text"] == "".join(lines[page["start_line"] - 1 : page["end_line"]])
        rest = await call("read_file", path="big", offset=one["next_offset"])
        assert rest["text"].startswith(two["text"])
        assert "past these lines" in await call("read_file", offset=len(BIG), fails=True, **span)
        one = await call("read_file", path="wide", start_line=2)
        two = await call("read_file", path="wide", start_line=2, offset=one["next_offset"])
        assert (one["text"] + two["text"], one["end_line"]) == ("€" * 15000, 2)
        assert (await call("read_file", path="empty", start_line=1))["text"] == ""


async def test_a_diff_says_why_it_leaves_a_patch_out(client, app):
    write(client, app, big=BIG.encode() * 4)
    async with in_process(client) as agent:
        answer = await caller(agent, app)("diff", base="main~1", head="main")
        assert "exceeds api.diff_file_bytes_max" in answer["text"]


class TestDuringAnUpgrade:
    @pytest.fixture
    def api(self, tmp_path):
        """A node of its own, because the level concerns all tests."""
        with starting_at(12), serving_api(tmp_path / "data") as api:
            yield api

    async def test_log_tool_follows_a_renamed_file_at_cluster_level_13(self, api, client, app):
        async with in_process(client) as agent:
            call = caller(agent, app)
            await call("commit", branch="main", message="Move", files={"big": None, "new": BIG})
            assert len((await call("log", paths="new"))["items"]) == 1
            raise_level(api.under_test)
            assert len((await call("log", paths="new", follow=True))["items"]) == 2

    async def test_apply_patch_tool_refuses_an_ambiguous_patch_at_cluster_level_13(
        self, api, client, app
    ):
        patch = {"message": "M", "patch": "--- a/dos\n+++ b/dos\n@@ -2,2 +2 @@\n a\r\n-b\r"}
        async with in_process(client) as agent:
            call = caller(agent, app)
            raise_level(api.under_test)
            assert "is ambiguous" in await call("apply_patch", branch="main", fails=True, **patch)
