"""A generator of a history with the shape of Linux's, as one pack; and the shape of any pack.

    PYTHONPATH=tests python -m bench.linux_like PACK...     prints the shapes of packs with an index

Each topic changes one subsystem, begins at a release or at that subsystem's last merge, and is
merged into main. The pack has git's order: commits, tags and trees from new to old, then the blobs
by family. An older version is a delta of the next newer one. `git fast-import` and `git repack`
would take hours for this, because they search for the deltas that the generator knows.
"""

import hashlib
import itertools
import random
import statistics
import struct
import sys
import tempfile
import zlib
from bisect import bisect_left
from pathlib import Path

from quorepo.storage.git.objects.pack_entries import encode_distance, encode_header
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, OFS_DELTA, TAG, TREE, TYPE_NAMES, PackFile

OBJECTS_PER_FILE = 125  # Linux: 11.3 million objects and 90,000 files
MERGES_PER_DAY = 16
_MERGES_PER_RELEASE = 100
_DEPTH_MAX = 50
_WINDOW = 20_000
_FAR_ENTRIES = 512  # so many objects stay in the cache of a push's check


def _deflate(data):
    if (size := len(data)) < 200:  # mostly ids: a stored block, as zlib would choose
        head = b"x\1\1" + struct.pack("<HH", size, ~size & 0xFFFF)
        return head + data + zlib.adler32(data).to_bytes(4)
    if len(data) > 2000:
        return zlib.compress(data, 1)
    deflater = zlib.compressobj(1, wbits=11, memLevel=3)
    return deflater.compress(data) + deflater.flush()


def _whole(kind, content):
    return encode_header(kind, len(content)) + _deflate(content)


def _varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _edited(old, edits):
    """The content after the edits (start, length, new bytes), and the delta back to `old`."""
    pieces, delta, read, written = [], [], 0, 0
    for start, length, new in (*edits, (len(old), 0, b"")):
        if kept := start - read:
            delta.append(b"\xff" + struct.pack("<LL", written, kept)[:7])
        pieces += old[read:start], new
        read, written = start + length, written + kept + len(new)
        for at in range(start, read, 127):
            gone = old[at : min(at + 127, read)]
            delta += bytes([len(gone)]), gone
    return b"".join(pieces), b"".join([_varint(written), _varint(len(old)), *delta])


class _File:
    def __init__(self, history, content):
        self.history, self.content, self.deltas = history, content, []
        self.oid = history.name(BLOB, content)

    def edit(self, edits):
        content, delta = _edited(self.content, edits)
        if self.history.ends_chain(len(self.deltas)):
            self.store()
        else:
            self.deltas.append(delta)
        self.content, self.oid = content, self.history.name(BLOB, content)

    def store(self):
        write = self.history.blobs.write
        distance = write(_whole(BLOB, self.content))
        while self.deltas:
            delta = self.deltas.pop()
            header = encode_header(OFS_DELTA, len(delta)) + encode_distance(distance)
            distance = write(header + _deflate(delta))


class _Folder:
    """`ids` has the entries of the version that was made last, by mode and name."""

    def __init__(self, history, children):
        self.history, self.children, self.depth = history, children, 0
        self.files = [name for name, child in children.items() if isinstance(child, _File)]
        self.ids = {name: children[name].oid for name in sorted(children, key=_sort_key)}
        self._become(b"".join(itertools.chain(*self.ids.items())))

    def _become(self, content):
        self.content, self.oid = content, self.history.name(TREE, content)
        self.number = len(self.history.trees)
        self.history.trees.append(None)

    def update(self, ids):
        edits = []
        for name, oid in ids.items() - self.ids.items():
            if name in self.ids:
                edits.append((self.content.index(name) + len(name), len(oid), oid))
            else:
                before = [one for one in self.ids if _sort_key(one) < _sort_key(name)]
                edits.append((sum(len(one) + len(oid) for one in before), 0, name + oid))
        if edits:
            self.ids.update(ids)
            content, delta = _edited(self.content, sorted(edits))
            if self.history.ends_chain(self.depth):
                self.store()
            else:
                trees, self.depth = self.history.trees, self.depth + 1
                trees[self.number] = len(trees), len(delta), _deflate(delta)
            self._become(content)
        return self.oid

    def store(self):
        self.history.trees[self.number], self.depth = _whole(TREE, self.content), 0


def _sort_key(name):
    return name.partition(b" ")[2]


class _History:
    def __init__(self, objects, blobs):
        self.chance = chance = random.Random(51)
        self.blobs, self.trees, self.commits, self.tags, self.count = blobs, [], [], [], 0
        words = [chance.randbytes(chance.randrange(1, 6)).hex() for _ in range(3000)]
        lines = [" ".join(chance.choices(words, k=6)) + ";\n" for _ in range(20_000)]
        self.corpus = "".join(
            line
            for start in range(0, len(lines), 50)
            for line in chance.choices(lines[start : start + 50], k=130)
        ).encode()
        self.file_count, self.subsystems = 0, []
        tops = {self._name(b"40000"): self._files(40) for _ in range(12)}
        while self.file_count < 0.75 * objects / OBJECTS_PER_FILE or not self.subsystems:
            top, name = chance.choice(list(tops)), self._name(b"40000")
            sizes = [min(1500, int(chance.lognormvariate(2.6, 1.2)) + 2) for _ in range(4)]
            leaves = {self._name(b"40000"): _Folder(self, self._files(size)) for size in sizes}
            tops[top][name] = _Folder(self, leaves | self._files(20))
            self.subsystems += [(top, name, list(leaves))] * sum(sizes)
        folders = {name: _Folder(self, children) for name, children in tops.items()}
        self.root = _Folder(self, folders | self._files(25))

    def name(self, kind, content):
        self.count += 1
        hasher = hashlib.sha1(b"%s %d\0" % (TYPE_NAMES[kind], len(content)))
        hasher.update(content)
        return hasher.digest()

    def ends_chain(self, depth):
        return depth == _DEPTH_MAX or self.chance.random() < 0.03

    def _name(self, mode):
        return b"%s %012x\0" % (mode, self.chance.getrandbits(48))

    def _text(self, size):
        start = int(self.chance.random() * (len(self.corpus) - size))
        return b"/* %d */ %s\n" % (self.count, self.corpus[start : start + size])

    def _files(self, count):
        self.file_count += count
        sizes = [min(900_000, 2000 + self.chance.lognormvariate(9, 1.1)) for _ in range(count)]
        return {self._name(b"100644"): _File(self, self._text(int(size))) for size in sizes}

    def _signature(self):
        person, date = self.count % 5000, 1_100_000_000 + 450 * len(self.commits)
        return b"Person %d <p%d@example.org> %d +0000" % (person, person, date)

    def commit(self, *parents):
        who = self._signature()
        lines = [b"tree " + self.root.oid.hex().encode(), *(b"parent " + one for one in parents)]
        content = b"\n".join([*lines, b"author " + who, b"committer " + who, b"", self._text(600)])
        self.commits.append(_whole(COMMIT, content))
        return self.name(COMMIT, content).hex().encode()

    def tag(self, name, commit):
        head = b"object %s\ntype commit\ntag %s\n" % (commit, name.encode())
        content = head + b"tagger %s\n\n%s" % (self._signature(), self._text(100))
        self.tags.append(_whole(TAG, content))
        return self.name(TAG, content).hex()

    def change(self, leaf):
        """Edits a file or two, more often large ones, and sometimes adds one."""
        chance, changed = self.chance, {}
        for _ in range(chance.choice((1, 1, 2))):
            name = max(chance.choices(leaf.files, k=3), key=lambda n: len(leaf.children[n].content))
            if name not in changed:
                file = leaf.children[name]
                starts = sorted(chance.sample(range(0, len(file.content) - 600, 600), 2))
                file.edit([(at, 560, self._text(chance.randrange(548, 600))) for at in starts])
                changed[name] = file.oid
        if chance.random() < 0.009:
            [(name, file)] = self._files(1).items()
            leaf.children[name], changed[name] = file, file.oid
            leaf.files.append(name)
        return leaf.update(changed)

    def commit_with(self, tree, top, name, *parents):
        """Commits `tree`, which has the ids of two levels, with a subsystem as it is now."""
        folder = self.root.children[top]
        inner = tree[top] | {name: folder.children[name].oid}
        outer = tree[b""] | {top: folder.update(inner)}
        self.root.update(outer)
        return self.commit(*parents), tree | {top: inner, b"": outer}

    def grow(self, objects):
        """Returns the refs."""
        chance, root, refs = self.chance, self.root, {}
        tree = {top: dict(root.children[top].ids) for top, _, _ in self.subsystems}
        release = main = self.commit(), tree | {b"": dict(root.ids)}
        merged, line = {}, [main[0]]
        while True:
            top, name, leaves = chance.choice(self.subsystems)
            subsystem, (tip, tree) = root.children[top].children[name], merged.get(name, release)
            sizes = [len(subsystem.children[leaf].files) for leaf in leaves]
            for _ in range(chance.randrange(1, 26)):
                chosen = dict.fromkeys(chance.choices(leaves, sizes, k=chance.randrange(1, 8)))
                subsystem.update({leaf: self.change(subsystem.children[leaf]) for leaf in chosen})
                tip, tree = self.commit_with(tree, top, name, tip)
            if self.count >= objects:
                tips = {"main": main[0], "topic": tip, "yesterday": line[-MERGES_PER_DAY - 1]}
                return refs | {f"refs/heads/{ref}": oid.decode() for ref, oid in tips.items()}
            main = merged[name] = self.commit_with(main[1], top, name, main[0], tip)
            line.append(main[0])
            if len(line) % _MERGES_PER_RELEASE == 0:
                release, merged, version = main, {}, f"v{len(self.tags) + 1}"
                refs[f"refs/tags/{version}"] = self.tag(version, main[0])

    def _order_of_trees(self):
        """From new to old, but by depth within a window: git's trees lie far from their bases."""
        for end in range(len(self.trees), 0, -_WINDOW):
            depths = {}
            for number in reversed(range(max(0, end - _WINDOW), end)):
                entry = self.trees[number]
                depths[number] = depths.get(entry[0], 0) + 1 if isinstance(entry, tuple) else 0
            yield from sorted(depths, key=depths.get)

    def entries(self):
        pending = [self.root]
        while pending:
            (one := pending.pop()).store()
            pending += getattr(one, "children", {}).values()
        yield b"PACK" + struct.pack(">LL", 2, self.count)
        yield from itertools.chain(reversed(self.commits), self.tags)
        trees, position = self.trees, 0
        for number in self._order_of_trees():
            entry, trees[number] = trees[number], position
            if isinstance(entry, tuple):
                base, size, data = entry
                distance = encode_distance(position - trees[base])
                entry = encode_header(OFS_DELTA, size) + distance + data
            position += len(entry)
            yield entry
        self.blobs.seek(0)
        yield from iter(lambda: self.blobs.read(1 << 20), b"")


def generate(pack, objects):
    """Writes a pack of about so many objects, and returns its refs. `topic` is not merged, and
    `yesterday` is a day of Linux's commits behind `main`."""
    with tempfile.TemporaryFile(dir=pack.parent) as blobs, pack.open("wb") as file:
        history, hasher = _History(objects, blobs), hashlib.sha1()
        refs = history.grow(objects)
        for entry in history.entries():
            file.write(entry)
            hasher.update(entry)
        file.write(hasher.digest())
    print(f"{history.count:,} objects, {len(history.commits):,} commits", end=", ")
    print(f"{history.file_count:,} files, {pack.stat().st_size / 2**30:.2f} GiB", flush=True)
    return refs


def shape(path):
    """What decides the cost of a pack, from a sample of its entries."""
    pack = PackFile(path, path.with_suffix(".idx"), b"", ObjectFormat.SHA1)
    objects, offsets = PackSet([pack], pack.object_format), list(pack.iter_offsets())
    sizes, depths, far = {kind: [] for kind in TYPE_NAMES}, [], []
    for number in random.Random(1).sample(range(len(offsets)), min(len(offsets), 20_000)):
        chain = [offsets[number]]
        sizes[objects.type_at(pack, chain[0])].append(objects.size_at(pack, chain[0]))
        while (base := pack.header(chain[-1]).base_offset) is not None:
            chain.append(base)
        if chain[1:]:
            depths.append(len(chain) - 1)
            far.append(number - bisect_left(offsets, chain[1]) > _FAR_ENTRIES)
    count, mean = sum(map(len, sizes.values())), statistics.fmean
    kinds = [
        f"{TYPE_NAMES[kind].decode()}s {len(found) / count:.0%} of {mean(found):,.0f} bytes"
        for kind, found in sizes.items()
        if kind != TAG
    ]
    return (
        f"{', '.join(kinds)}; {pack.pack_bytes / len(offsets):.0f} packed bytes an object; deltas "
        f"{len(depths) / count:.0%}, {mean(depths):.0f} deep, {mean(far):.0%} far from their base"
    )


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        print(shape(Path(argument)))
