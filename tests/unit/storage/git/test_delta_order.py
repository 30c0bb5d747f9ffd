"""A sent delta follows its base and names it by offset, however the packs were stored."""

import random

import pytest
from support.repositories.delta_order import check_bases, scrambled_pack
from support.repositories.packing import (
    PackStore,
    PackWriter,
    commit,
    git_bytes,
    object_id,
    seal,
    tree,
)
from support.repositories.thresholds import TINY, set_thresholds

from quorepo.storage.disk.layout import ROOTS_KIND, derived_path
from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.builder.base_bundle import base_bundle
from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.builder.pack_output import PackOptions
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.selection import PackPart, Selection
from quorepo.storage.git.objects.deltas import make_delta
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import parse_filter
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.joined_pack import JoinedPack
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE, PackFile

SHA1 = ObjectFormat.SHA1


def received(result, out, object_format=SHA1, *, ofs_delta=True):
    """Has git index a built pack, checks its bases, and returns the ids of its objects."""
    pack = b"".join(
        (stored.path if stored else out).read_bytes()[start:end]
        for stored, start, end in result.parts
    )
    if not result.is_sealed:
        pack = seal(pack, object_format)

    file = out.with_name("received.pack")
    file.write_bytes(pack)
    file.with_suffix(".idx").unlink(missing_ok=True)
    hashed = f"--object-format={object_format.value}"
    git_bytes("-c", "core.fsync=none", "index-pack", hashed, str(file), cwd=out.parent)
    offsets = dict(PackFile(file, file.with_suffix(".idx"), b"", object_format).iter_oid_offsets())
    check_bases(pack, object_format, offsets, ofs_delta=ofs_delta)
    return set(offsets)


def push_and_join(store, objects, chance):
    """Stores the objects by thin pushes in any order. Some are joined, as in one log entry."""
    left, known = list(objects), []
    while left:
        joined, batch = JoinedPack(store.object_format), []
        for _ in range(chance.randint(1, 3)):
            new = [left.pop() for _ in range(min(len(left), chance.randint(1, 8)))]
            if new:
                made = store.ingest(
                    scrambled_pack(objects, new, known, chance, store.object_format)
                )
                files = (path.read_bytes() for path in store.layout.quarantine_paths(made.digest))
                assert joined.add(*files, made.thin_bytes)
                batch += new
        store.add(joined.write()[0])
        known += batch


@pytest.mark.parametrize("seed", range(12))
def test_delta_bases_precede_their_deltas_in_any_selection_of_packs(tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    set_thresholds(monkeypatch, **{key: TINY[key] for key in TINY if chance.random() < 0.5})
    store = PackStore(tmp_path / "data", chance.choice(list(ObjectFormat)))
    shared = chance.randbytes(300)
    contents = [shared + chance.randbytes(chance.choice([5, 100, 9000])) for _ in range(40)]
    objects = {object_id(BLOB, one, store.object_format): (BLOB, one) for one in contents}
    push_and_join(store, objects, chance)

    out = tmp_path / "out"
    for _ in range(10):
        parts = [PackPart(pack) for pack in store.packs.packs if chance.random() < 0.7]
        for part in parts:
            share = chance.choice([0.5, 0.9, 1, 1])
            part.mark([number for number in range(len(part.marks)) if chance.random() < share])
            part.age = chance.randrange(3)
        wanted = {oid for part in parts for oid in part.pack.oids_numbered(part.numbers())}
        form = PackOptions(ofs_delta=chance.random() < 0.8, by_reference=chance.random() < 0.5)

        with out.open("wb") as file:
            result = write_pack(file, Selection(store.packs, parts), form)
        assert received(result, out, store.object_format, ofs_delta=form.ofs_delta) == wanted


def test_reordered_large_base_is_streamed_from_its_stored_pack(tmp_path):
    """A shallow clone after an edit of a large file must not copy that file."""
    store = PackStore(tmp_path / "data")
    old = random.Random(1).randbytes(1 << 20)
    new = old + random.Random(2).randbytes(1 << 19)
    first, second = PackWriter(), PackWriter()
    first.whole(BLOB, old)
    second.ref_delta(object_id(BLOB, old), make_delta(old, new))
    store.add(first.finish())
    store.add(second.finish())
    part = PackPart(store.packs.packs[1])
    part.mark([0, 1])

    out = tmp_path / "out"
    with out.open("wb") as file:
        result = write_pack(file, Selection(store.packs, [part]), PackOptions(by_reference=True))
    assert received(result, out) == {object_id(BLOB, old), object_id(BLOB, new)}
    assert out.stat().st_size < 10_000


class FirstPush:
    """A closed pack of two commits and 600 files. Its first tree is a delta of the second."""

    def __init__(self, folder, *, by_id):
        writer = PackWriter()
        files = [b"%d" % number for number in range(600)]
        entries = [("100644", b"%03d" % int(one), object_id(BLOB, one)) for one in files]
        old, new = tree(*entries[:-1]), tree(*entries)
        parent = commit(object_id(TREE, old))
        head = commit(object_id(TREE, new), [object_id(COMMIT, parent)])
        writer.whole(COMMIT, head)
        writer.whole(COMMIT, parent)
        if by_id:
            writer.ref_delta(object_id(TREE, new), make_delta(new, old))
            writer.whole(TREE, new)
        else:
            writer.ofs_delta(writer.whole(TREE, new), make_delta(new, old))
        for content in files:
            writer.whole(BLOB, content)

        self.head = object_id(COMMIT, head)
        self.store = PackStore(folder / "data")
        self.digest = self.store.add(writer.finish()).digest
        self.path = self.store.packs.packs[0].path
        self.roots = derived_path(self.path, self.digest, ROOTS_KIND)
        self._out = folder / "out"

    def reader(self):
        """Opens the repository as a new process does."""
        return CommitReader(self.store.description().open(PackCache()))

    def clone(self, spec=None):
        request = FetchRequest(
            2, (self.head,), done=True, ofs_delta=True, filter=spec and parse_filter(spec)
        )
        self._out.unlink(missing_ok=True)
        result = build_pack(self.reader(), request, Negotiation(), [], self._out, by_reference=True)
        return received(result, self._out)

    def write_older_roots(self):
        """Writes the roots file of 0.14.0, which says nothing of deltas."""
        body = b"QUOROO\0\2" + self.digest + b"\1" + (1).to_bytes(4, "big") + self.head
        self.roots.write_bytes(seal(body, ObjectFormat.SHA256))


@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize("roots", ["pushed", "older", "lost"])
@pytest.mark.parametrize(("spec", "objects"), [(None, 604), (b"blob:none", 4)])
def test_self_contained_pack_is_sent_bases_first_and_scanned_at_most_once(
    tmp_path, monkeypatch, by_id, roots, spec, objects
):
    pushed = FirstPush(tmp_path, by_id=by_id)
    current = pushed.roots.read_bytes()
    if roots == "older":
        pushed.write_older_roots()
    elif roots == "lost":
        pushed.roots.unlink()

    assert len(pushed.clone(spec)) == objects
    assert pushed.roots.read_bytes() == current
    assert current[40], "0.14.0 reads this byte as whether the pack is closed"
    monkeypatch.delattr(PackFile, "has_ref_deltas")
    assert len(pushed.clone(spec)) == objects


def test_bundling_a_damaged_pack_leaves_its_cached_scan_file_unchanged(tmp_path):
    pushed = FirstPush(tmp_path, by_id=True)
    pushed.write_older_roots()
    older = pushed.roots.read_bytes()
    pushed.path.chmod(0o644)
    pushed.path.write_bytes(pushed.path.read_bytes()[:-1] + b"!")

    base_bundle(pushed.reader(), [pushed.head])
    assert pushed.roots.read_bytes() == older


@pytest.mark.parametrize("is_older", [False, True])
def test_truncated_pack_is_reported_as_damaged(tmp_path, is_older):
    pushed = FirstPush(tmp_path, by_id=True)
    if is_older:
        pushed.write_older_roots()
    pushed.path.chmod(0o644)
    pushed.path.write_bytes(pushed.path.read_bytes()[:-1000])

    with pytest.raises(DamagedPack):
        pushed.clone()


@pytest.mark.parametrize("by_id", [False, True])
def test_bundle_has_the_name_of_its_pack_only_if_it_has_the_same_bytes(tmp_path, by_id):
    """0.14.0 sends the stored bytes under that name, and a download may resume at any node."""
    pushed = FirstPush(tmp_path, by_id=by_id)
    bundle = base_bundle(pushed.reader(), [pushed.head])
    assert (bundle.digest == pushed.digest) == (not by_id)
