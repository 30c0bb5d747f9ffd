"""A diff from one of several merge bases stays git's, and every client passes its warning on."""

import json

import pytest
from support.cli import runner
from support.edge import TOKEN

from quorepo import aio
from quorepo.v1 import diff_pb2

WARNING = "there are 2 merge bases"


@pytest.fixture
def crossed(api, work, path):
    """`main` has two merge bases with `topic`, and one with `left`."""

    def old_commit(name, files, year):  # of two bases with one date, either may come first
        work.commit(name, files)
        dated = {"GIT_COMMITTER_DATE": f"{year}-01-01T00:00:00Z"}
        work.git("commit", "--quiet", "--amend", "--no-edit", environment=dated)
        return work.head()

    root = old_commit("root", {"a": "a\n"}, 2001)
    left = old_commit("left", {"left": "left\n"}, 2002)
    work.git("branch", "left")
    work.git("checkout", "-b", "topic", root)
    right = work.commit("right", {"right": "right\n"})
    work.git("merge", left)
    work.commit("topic", {"a": "b\n"})
    work.git("checkout", "main")
    work.git("merge", right)
    work.git("push", api.under_test.url(path), "main", "topic", "left")
    return path


@pytest.mark.parametrize("method", ["patches", "counted_changes", "changes"])
def test_client_logs_the_merge_base_warning_or_passes_it_to_on_warning(
    client, crossed, caplog, method
):
    def read(head, **options):
        diff = getattr(client.diffs, method)
        return list(diff(crossed, "main", head, from_merge_base=True, **options))

    warnings = []
    read("left", on_warning=warnings.append)
    assert warnings == []
    assert read("topic", on_warning=warnings.append)
    assert read("topic", paths=["nothing"], on_warning=warnings.append) == []
    assert [WARNING in text for text in warnings] == [True, True]
    assert WARNING not in caplog.text

    read("topic")
    assert caplog.text.count(WARNING) == 1


async def test_stats_generic_call_and_asyncio_listing_carry_the_merge_base_warning(
    client, crossed, endpoint
):
    stats = client.diffs.stats(crossed, "main", "topic", from_merge_base=True)
    (warning,) = stats.warnings
    assert stats.base_oid in warning
    assert client.diffs.stats(crossed, "main", "topic").warnings == ()

    ends = diff_pb2.DiffRange(base=b"main", head=b"topic", from_merge_base=True)
    ungrouped = list(client.call(diff_pb2.DiffRequest(repository=crossed, range=ends)))
    assert ungrouped[0].header.warnings == [warning]

    warnings = []
    async with aio.Client(endpoint, token=TOKEN) as other:
        listing = other.diffs.changes(
            crossed, "main", "topic", from_merge_base=True, page_size=1, on_warning=warnings.append
        )
        assert len([change async for change in listing]) == 2
    assert warnings == [warning]


def test_cli_diff_with_several_merge_bases_matches_git_and_prints_a_warning(
    crossed, work, endpoint, tmp_path
):
    run = runner(tmp_path, endpoint)
    shown = run("diff", crossed, "main", "topic", "--merge-base")
    assert shown.exit_code == 0
    assert shown.stdout == work.git("diff", "--full-index", "main...topic").stdout
    assert f"warning: {WARNING}" in shown.stderr

    shown = run("diff", crossed, "main", "topic", "--merge-base", "-o", "json")
    assert len(json.loads(shown.stdout)) == 2
    assert WARNING in shown.stderr


def test_mcp_diff_tool_warns_of_several_merge_bases(client, crossed):
    pytest.importorskip("mcp", reason="the extra mcp is not installed")
    from quorepo.rpc.cli.mcp.tools import Reads

    diff = Reads(client).diff
    assert WARNING in diff(crossed, "main", "topic", from_merge_base=True)["warnings"][0]
    assert "warnings" not in diff(crossed, "main", "left", from_merge_base=True)
