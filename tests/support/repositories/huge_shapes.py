"""Repositories that the limits accept, but that the edge must not read whole.

Each has the branch and the paths that `support/api/repository_calls.py` uses. The second version of
each large object is a delta, as git would store it.
"""

from typing import NamedTuple

from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE
from support.repositories import packing
from support.repositories.packing import PackWriter, copy, delta, git_bytes, insert, object_id

MB = 1_000_000
_COPIED_MAX = 0xFF0000  # by one instruction of a delta
_EDITED_MAX = 1000  # versions of an object differ only in so many bytes at their start


class Shape(NamedTuple):
    files: int = 0  # in one folder, and as many notes
    file_bytes: int = 0  # of two versions of a file, and of tags' targets
    message_bytes: int = 0  # of each commit and tag
    commits: int = 2
    depth: int = 0  # of folders with names of 255 bytes
    repeats: int = 0  # levels that each name the same folder ten times
    parents: int = 0
    refs: int = 0  # each with its own commit

    @property
    def is_hostile(self):
        """Whether no real repository is like this, so that a call may be refused."""
        return bool(self.repeats or self.depth > 1000)


HUGE_SHAPES = {
    "wide": Shape(files=250_000),
    "files": Shape(file_bytes=200 * MB),
    "messages": Shape(message_bytes=50 * MB, commits=6),
    "squashes": Shape(message_bytes=MB, commits=1000),
    # The edge reads each of these objects itself.
    "just below": Shape(files=80_000, file_bytes=4 * MB, message_bytes=4 * MB, commits=60),
    "deep": Shape(depth=2000),
    "repeated": Shape(repeats=10),
    "octopus": Shape(parents=10_000),
    "refs": Shape(refs=190_000),
}


class _Pack:
    def __init__(self):
        self.writer = PackWriter()
        self._offsets = {}

    def add(self, kind, content, base=None):
        """Adds an object, as a delta if it has a `base`, which is the content of an earlier one."""
        oid = object_id(kind, content)
        if oid not in self._offsets:
            if base is None or len(base) < 2 * _EDITED_MAX:
                self._offsets[oid] = self.writer.whole(kind, content)
            else:
                offset = self._offsets[object_id(kind, base)]
                self._offsets[oid] = self.writer.ofs_delta(offset, _delta(base, content))
        return oid

    def folder(self, *entries):
        return self.add(TREE, packing.tree(*entries))


def _delta(base, content):
    kept = min(len(base), len(content)) - _EDITED_MAX
    if kept <= 0:
        return delta(len(base), len(content), insert(content))
    assert base[-kept:] == content[-kept:]
    starts = range(len(base) - kept, len(base), _COPIED_MAX)
    copies = (copy(start, min(_COPIED_MAX, len(base) - start)) for start in starts)
    return delta(len(base), len(content), insert(content[:-kept]), *copies)


def _text(size):
    return b"a line of a long text\n" * (size // 22)


def _roots(pack, shape, small):
    """Returns the root trees of main~1 and of main, and the versions of `new/file`."""
    extra = []
    if shape.depth:
        folder = pack.folder(("100644", b"file", small))
        for _ in range(shape.depth):
            folder = pack.folder(("40000", b"d" * 255, folder), ("100644", b"file", small))
        extra.append(("40000", b"deep", folder))
    if shape.repeats:
        folder = pack.folder(*(("160000", b"m%d" % n, b"\1" * 20) for n in range(10)))
        for _ in range(shape.repeats - 1):
            folder = pack.folder(*(("40000", b"d%d" % n, folder) for n in range(10)))
        extra.append(("40000", b"deps", folder))

    texts = [b"version %d\n" % number + _text(shape.file_bytes) for number in range(2)]
    files = [pack.add(BLOB, texts[0]), pack.add(BLOB, texts[1], texts[0])]
    readme = pack.add(BLOB, b"# A small delta of a large file\n", texts[0])

    samples = packing.tree(
        *(("100644", b"sample-%08d.json" % n, small) for n in range(shape.files))
    )
    folders = [
        packing.tree(("100644", b"README.md", readme), ("100644", b"file", file)) + samples
        for file in files
    ]
    old, new = pack.add(TREE, folders[0]), pack.add(TREE, folders[1], folders[0])
    roots = pack.folder(("40000", b"new", old)), pack.folder(*extra, ("40000", b"new", new))
    return roots, files


def build_huge(work, shape):
    """Fills an empty repository, and returns its pack and its refs."""
    pack = _Pack()
    small = pack.add(BLOB, b"small\n")
    (old, new), files = _roots(pack, shape, small)
    message = _text(shape.message_bytes)

    def side_commits(count):
        return [pack.add(COMMIT, packing.commit(old, message=b"%d\n" % n)) for n in range(count)]

    parents, previous = side_commits(shape.parents), None
    for number in range(shape.commits):
        is_last = number == shape.commits - 1
        content = packing.commit(new if is_last else old, parents, message=b"subject\n\n" + message)
        # Every tenth is whole, and so is one with many parents.
        tip = pack.add(COMMIT, content, previous if number % 10 else None)
        parents, previous = [tip], content if len(parents) < 2 else None

    refs = {"refs/heads/main": tip}
    tags = [packing.tag(tip, name=b"long%d" % number) + message for number in range(2)]
    refs["refs/tags/long0"] = pack.add(TAG, tags[0])
    refs["refs/tags/long1"] = pack.add(TAG, tags[1], tags[0])
    refs |= {f"refs/tags/file{number}": file for number, file in enumerate(files)}
    refs |= {f"refs/heads/pull/{n}": oid for n, oid in enumerate(side_commits(shape.refs))}

    names = sorted([tip.hex(), *(f"{number:040x}" for number in range(shape.files))])
    notes = pack.folder(*(("100644", name.encode(), small) for name in names))
    refs["refs/notes/commits"] = pack.add(COMMIT, packing.commit(notes))

    content = pack.writer.finish()
    git_bytes("index-pack", "--stdin", cwd=work.path, stdin=content)
    work.git("update-ref", "refs/heads/main", tip.hex())
    return content, refs


def push_huge(client, path, pack, refs):
    """Pushes the pack as it is: git would choose other deltas, and is slow with many refs."""
    lines = [f"{'0' * 40} {oid.hex()} {name}".encode() for name, oid in refs.items()]
    lines[0] += b"\0report-status"
    commands = b"".join(b"%04x%b" % (len(line) + 4, line) for line in lines) + b"0000"
    report = b"".join(client.transfers.receive_pack(path, commands + pack))
    assert report.count(b"ok refs/") == len(refs), report[:500]
