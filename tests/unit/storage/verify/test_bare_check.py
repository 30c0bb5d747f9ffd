"""The export's check finds what a walk from the refs finds, and needs no walk for whole packs."""

import pytest
from dulwich.pack import write_pack_index_v2
from support.repositories.packing import PackWriter, commit, copy, delta, insert, object_id, tree

from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.verify import bare_check

FILES = 80


class Bare:
    """Writes packs that nobody has verified."""

    def __init__(self, folder, object_format):
        self.folder = folder
        self.format = object_format
        self.absent = object_id(BLOB, b"absent", object_format)
        self.writer = PackWriter(object_format)
        self.offsets = {}
        (folder / "objects/pack").mkdir(parents=True)

    def add(self, kind, content, base=None, *, by_id=False):
        """Adds an object, whole or as a delta on the content `base`."""
        oid = object_id(kind, content, self.format)
        if base is None:
            self.offsets[oid] = self.writer.whole(kind, content)
            return oid

        base_id = object_id(kind, base, self.format)
        change = delta(len(base), len(content), copy(0, 1), insert(content[1:]))
        if by_id:
            self.offsets[oid] = self.writer.ref_delta(base_id, change)
        else:
            self.offsets[oid] = self.writer.ofs_delta(self.offsets[base_id], change)
        return oid

    def history(self, last_files):
        """Adds a commit for each of `last_files`. Their trees differ only in the last entry."""
        same = self.add(BLOB, b"same")
        entries = [("100644", b"f%02d" % number, same) for number in range(FILES - 1)]
        parents, before = [], None
        for mode, oid in last_files:
            content = tree(*entries, (mode, b"last", oid))
            parents = [self.add(COMMIT, commit(self.add(TREE, content, before), parents))]
            before = content
        return parents[0]

    def finish_pack(self, *, is_sorted=True):
        pack = self.writer.finish()
        trailer = pack[-self.format.hash_bytes :]
        path = self.folder / f"objects/pack/pack-{trailer.hex()}.pack"
        path.write_bytes(pack)
        rows = sorted(((*row, 0) for row in self.offsets.items()), reverse=not is_sorted)
        with path.with_suffix(".idx").open("wb") as file:
            write_pack_index_v2(file, rows, trailer)
        self.writer = PackWriter(self.format)
        self.offsets = {}

    def fault(self, tip, **options):
        self.finish_pack(**options)
        return bare_check.first_fault(self.folder, [(b"main", tip)], self.format)


@pytest.fixture(params=list(ObjectFormat), ids=str)
def bare(request, tmp_path):
    return Bare(tmp_path, request.param)


def test_intact_packs_pass_the_check_without_reading_objects_one_by_one(bare, monkeypatch):
    monkeypatch.setattr(bare_check.DiskObjectStore, "get_raw", None)
    before_its_base = bare.add(BLOB, b"a1", b"a0", by_id=True)
    bare.add(BLOB, b"a0")
    on_a_delta = bare.add(BLOB, b"a2", b"a1")
    bare.finish_pack()

    files = [("100644", before_its_base), ("100644", on_a_delta), ("160000", bare.absent)]
    assert bare.fault(bare.history(files)) == ""


def test_entries_that_trees_share_are_parsed_once(bare, monkeypatch):
    parsed = []
    parse_tree = bare_check.parse_tree

    def counted(*arguments):
        parsed.extend(entries := list(parse_tree(*arguments)))
        return entries

    monkeypatch.setattr(bare_check, "parse_tree", counted)
    tip = bare.history([("100644", bare.add(BLOB, b"%d" % number)) for number in range(10)])
    assert bare.fault(tip) == ""
    assert len(parsed) < 2 * FILES


def test_missing_blob_in_only_one_version_of_a_tree_is_reported(bare):
    there = "100644", bare.add(BLOB, b"there")
    tip = bare.history([there, ("100644", bare.absent), ("100755", there[1])])
    assert bare.fault(tip) == f"object {bare.absent.hex()} of main is missing"


def test_a_missing_tip_or_parent_is_reported(bare):
    tip = bare.add(COMMIT, commit(bare.add(TREE, b""), [bare.absent]))
    assert bare.fault(tip) == f"object {bare.absent.hex()} of main is missing"

    bare.add(BLOB, b"other")
    assert bare.fault(bare.absent) == f"object {bare.absent.hex()} of main is missing"


def test_object_whose_content_does_not_match_its_id_is_unreadable(bare):
    bare.offsets[bare.absent] = bare.writer.whole(BLOB, b"other")
    assert "is unreadable" in bare.fault(bare.history([("100644", bare.absent)]))


def test_deltas_that_are_each_others_base_are_unreadable(bare):
    one = bare.add(BLOB, b"a1", b"a2", by_id=True)
    bare.add(BLOB, b"a2", b"a1", by_id=True)
    assert "is unreadable" in bare.fault(bare.history([("100644", one)]))


def test_a_malformed_tree_is_unreadable(bare):
    sound = tree(("100644", b"a", bare.add(BLOB, b"a")))
    tip = bare.add(COMMIT, commit(bare.add(TREE, sound + b"100644 b\0short")))
    assert "is unreadable" in bare.fault(tip)


def test_unsorted_index_is_reported_as_a_missing_object(bare):
    tip = bare.history([("100644", bare.add(BLOB, b"a"))])
    assert "is missing" in bare.fault(tip, is_sorted=False)


def test_damage_in_unreachable_objects_is_ignored(bare):
    bare.add(COMMIT, commit(bare.absent))
    bare.offsets[bare.absent] = bare.writer.whole(BLOB, b"other")
    assert bare.fault(bare.history([("100644", bare.add(BLOB, b"a"))])) == ""
