"""Fetches of a few objects, packed without a worker: right, or left to one."""

from pathlib import Path

import pytest
from support.git import git
from support.git_http import StoredRepository

from quorepo.storage.git.builder.small_fetch import small_pack, try_load_graphs
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget


def packed(
    objects: PackSet, want: str, have: str, budget: ReadBudget, *, thin: bool = True
) -> bytes:
    request = FetchRequest(
        version=2, wants=(bytes.fromhex(want),), done=True, ofs_delta=True, thin_pack=thin
    )
    common = Negotiation(common=(bytes.fromhex(have),))
    return run_with_budget(lambda: small_pack(objects, request, common, []), budget)


@pytest.mark.parametrize("thin", [False, True])
def test_client_with_the_parent_commit_gets_the_missing_objects(
    history: Path, tmp_path: Path, thin: bool
) -> None:
    objects = StoredRepository(history, tmp_path / "data").objects()
    assert try_load_graphs(objects)
    lines = git("rev-list", "--parents", "--all", cwd=history).stdout.splitlines()
    for number, line in enumerate(lines):
        commit, *parents = line.split()
        if not parents:
            continue
        client = tmp_path / f"client-{number}.git"
        git("init", "--quiet", "--bare", str(client))
        git("fetch", "--quiet", str(history), f"{parents[0]}:refs/heads/had", cwd=client)
        pack = packed(objects, commit, parents[0], ReadBudget(1000, 1 << 24), thin=thin)
        options = ["--strict", "--stdin", *(["--fix-thin"] if thin else [])]
        git("index-pack", *options, cwd=client, stdin=pack)
        git("rev-list", "--objects", commit, cwd=client)


def test_large_fetch_or_unopened_pack_is_left_to_a_worker(history: Path, tmp_path: Path) -> None:
    objects = StoredRepository(history, tmp_path / "data").objects()
    newest, before, *_, oldest = git(
        "rev-list", "--first-parent", "HEAD", cwd=history
    ).stdout.split()
    ample = (100_000, 1 << 30)
    with pytest.raises(TooMuchWork):
        packed(objects, newest, before, ReadBudget(*ample))
    sizes = [pack.path.stat().st_size for pack in objects.packs]
    assert not try_load_graphs(objects, [size + (1 << 20) for size in sizes])
    assert try_load_graphs(objects)
    assert packed(objects, newest, before, ReadBudget(*ample))
    for have, budget in ((before, (5, 1 << 30)), (before, (100_000, 100)), (oldest, ample)):
        with pytest.raises(TooMuchWork):
            packed(objects, newest, have, ReadBudget(*budget))
