"""Pushes as they lie in their packs, sent on in one piece as far as that is right."""

from __future__ import annotations

import io
import random
from pathlib import Path

import pytest
from support.repositories.packing import PackStore, git_bytes
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.git.builder.pack_heads import head_of
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.tree_changes import Selection
from quorepo.storage.git.builder.whole_pack import WholePack
from quorepo.storage.packs.packfile import PackFile

PUSHES = 12


@pytest.fixture(scope="module", params=["sha1", "sha256"])
def pushed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> PackStore:
    """A history that came with many pushes, whose packs are thin as git makes them."""
    folder = tmp_path_factory.mktemp("heads")
    history = StoredHistory(folder / "history", 7, 150, request.param)
    store = PackStore(folder / "pushed", history.store.object_format)
    line = history.lines("rev-list", "--topo-order", "--reverse", "--all")
    step = len(line) // PUSHES
    for start in range(0, len(line), step):
        revisions = [*line[start : start + step], *(f"^{oid}" for oid in line[:start])]
        options = ("--revs", "--thin", "--stdout", "-q", "--delta-base-offset")
        text = "\n".join(revisions).encode() + b"\n"
        store.add(history.git("pack-objects", *options, stdin=text))
    return store


def sent(store: PackStore, selection: Selection, folder: Path) -> tuple[bytes, set[bytes]]:
    """A pack of these objects, and what git finds in it."""
    file = io.BytesIO()
    write_pack(file, store.packs, selection, ofs_delta=True, thin=False)
    path = folder / "answer.pack"
    path.write_bytes(file.getvalue())
    kind = f"--object-format={store.object_format.value}"
    git_bytes("index-pack", kind, "-o", str(path.with_suffix(".idx")), str(path), cwd=folder)
    answer = PackFile(path, path.with_suffix(".idx"), b"", store.object_format)
    return file.getvalue(), set(answer.iter_oids())


def test_pushes_are_sent_on_in_one_piece(tmp_path: Path) -> None:
    git_bytes("init", "--bare", "--quiet", "git", cwd=tmp_path)
    store, lines, before = PackStore(tmp_path / "pushed"), [b"%d" % n * 9 for n in range(99)], b""
    for push in range(9):
        lines[push * 7] = b"changed"
        text = b"\n".join(lines)
        stream = b"commit refs/heads/main\ncommitter C <c@example.com> %d +0000\n" % push
        stream += b"data 1\nx\nfrom refs/heads/main^0\n" if push else b"data 1\nx\n"
        stream += b"M 644 inline file\ndata %d\n%s\n" % (len(text), text)
        git_bytes("fast-import", "--quiet", cwd=tmp_path / "git", stdin=stream)
        options = ("--revs", "--thin", "--stdout", "-q")
        thin = git_bytes("pack-objects", *options, cwd=tmp_path / "git", stdin=b"main\n" + before)
        store.add(thin)
        before = b"^" + git_bytes("rev-parse", "main", cwd=tmp_path / "git")
    first, *later = store.packs.packs
    others = {oid for pack in later for oid in pack.iter_oids()} - {*first.iter_oids()}
    data, found = sent(store, Selection(dict.fromkeys(others, 0), whole=WholePack(first)), tmp_path)
    assert found == {*others, *first.iter_oids()}
    for pack in later:  # a commit, a tree, a file, and behind them what the file is a delta of
        head = head_of(pack)
        assert (len(head.oids), len(head.references)) == (4, 1)
        assert pack.slice(12, head.ends[2]) in data


@pytest.mark.parametrize("seed", range(12))
def test_any_choice_of_objects_is_sent_whole(pushed: PackStore, tmp_path: Path, seed: int) -> None:
    """Also where a base is left out, or comes later."""
    chance = random.Random(seed)
    everything = sorted({oid for pack in pushed.packs.packs for oid in pack.iter_oids()})
    count = len(everything) - chance.choice([1, 5, 50, 300])
    chosen = dict.fromkeys(chance.sample(everything, count), 0)
    assert sent(pushed, Selection(chosen), tmp_path)[1] == set(chosen)
