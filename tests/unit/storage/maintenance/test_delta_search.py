"""A merge makes the missing deltas: packs get about as small as git's, and git reads them."""

import random
from unittest import mock

import pytest
from support.repositories.contents import SHAPES
from support.repositories.merging import (
    ids,
    merge,
    missing_bases,
    nothing,
    pushed_in_steps,
    switch,
    tangled_pack,
)
from support.repositories.packing import PackStore, PackWriter, commit, git_bytes, object_id, tree

from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.objects.deltas import make_delta
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance import delta_search, islands, merger
from quorepo.storage.maintenance.delta_search import SearchOptions
from quorepo.storage.maintenance.maintenance_jobs import Consolidate
from quorepo.storage.maintenance.replacement import NewPack, check_replacement
from quorepo.storage.maintenance.search_marks import mark_searched, searched_bytes
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.workers.jobs import JobContext

SIZE = 40_000


class History:
    """One file in a store that gets a pack for each commit."""

    def __init__(self, folder, shape="binary"):
        self.store, self.head, self._chance = PackStore(folder), None, random.Random(1)
        self.fresh = lambda size: SHAPES[shape](self._chance, size)
        self.content = self.fresh(SIZE)

    def edit(self, count=1, name=b"file", thin=False, base=None):
        for _ in range(count):
            before, writer = base or self.content, PackWriter()
            for place in self._chance.sample(range(SIZE), 3):
                self.content = self.content[:place] + self.fresh(12) + self.content[place + 5 :]
            if base or (thin and self.head):
                writer.ref_delta(object_id(BLOB, before), make_delta(before, self.content))
            else:
                writer.whole(BLOB, self.content)
            root = tree(("100644", name, object_id(BLOB, self.content)))
            made = commit(object_id(TREE, root), [self.head] if self.head else [])
            writer.whole(TREE, root)
            writer.whole(COMMIT, made)
            self.store.add(writer.finish())
            self.head = object_id(COMMIT, made)

    def git_bytes(self):
        options = "--revs", "--stdout", "--no-reuse-delta", "--delta-base-offset"
        head = self.head.hex().encode() + b"\n"
        return len(git_bytes("pack-objects", *options, cwd=self.store.path, stdin=head))


def consolidate(store, old=None, limits=None, **options):
    """Builds, checks and switches, as the nodes do."""
    old = list(old or store.digests)
    options.setdefault("branches", [])
    job = Consolidate(frozenset(old), store.layout.new_upload(), SearchOptions(**options))
    made = job.run(JobContext(store.description()))
    if made and made.digest not in old:
        place = store.layout, store.repository_id, store.object_format
        new = [NewPack(made.digest, made.index_digest)]
        check_replacement(*place, old, new, limits or StorageLimits(), nothing)
        switch(store, made, old)
    return made


def clone_bytes(history, folder):
    request = FetchRequest(version=2, wants=(history.head,), done=True, ofs_delta=True)
    build_pack(CommitReader(history.store.packs), request, Negotiation(), [], folder / "clone.pack")
    git_bytes("index-pack", "--strict", str(folder / "clone.pack"), cwd=history.store.path)
    return (folder / "clone.pack").stat().st_size


def depths(store):
    (pack,) = store.packs.packs
    found = {}
    for offset, _, oid in pack.iter_entries():
        base = pack.header(offset).base_offset
        found[oid] = found[pack.oid_at(base)] + 1 if base else 0
    return found


@pytest.mark.parametrize("thin", [False, True])
@pytest.mark.parametrize("shape", ["lines", "minified", "binary"])
def test_edited_and_renamed_file_packs_about_as_small_as_with_git(tmp_path, shape, thin):
    history = History(tmp_path, shape)
    for number, name in enumerate([b"app.1f3a.js", b"app.77c0.js", b"other"]):
        history.edit(8, name, thin)
        consolidate(history.store, history.store.digests[number:], head=history.head)
    made = consolidate(history.store, head=history.head)
    assert made.pack_bytes < 1.25 * history.git_bytes()
    assert depths(history.store)[object_id(BLOB, history.content)] == 0
    history.store.fsck(history.head)


def test_pack_merge_stores_the_newest_version_whole_by_reversing_the_pushed_deltas(tmp_path):
    history = History(tmp_path)
    history.edit(5, thin=True)
    with mock.patch.object(merger, "make_delta", side_effect=AssertionError):
        assert consolidate(history.store, head=history.head).pack_bytes < 1.1 * SIZE
    assert depths(history.store)[object_id(BLOB, history.content)] == 0


def test_a_delta_is_computed_where_the_reversed_one_is_poor(tmp_path):
    history = History(tmp_path)
    history.content *= 3
    history.edit()
    before, history.content = history.content, history.content[:SIZE]
    history.edit(base=before)
    assert consolidate(history.store, head=history.head).pack_bytes < 1.1 * SIZE


def test_js_bundle_renamed_in_each_commit_still_gets_deltas(tmp_path):
    history = History(tmp_path, "minified")
    for number in range(40):
        history.edit(name=b"app.%d.js" % number)
    assert clone_bytes(history, tmp_path) < 1.5 * history.git_bytes()
    assert consolidate(history.store, head=history.head).pack_bytes < 1.25 * history.git_bytes()


def push_versions(store, content_of):
    """Pushes 30 commits of 20 whole files each, in one pack."""
    writer, parents = PackWriter(), []
    for version in range(30):
        entries = []
        for number in range(20):
            name, content = content_of(number, version)
            writer.whole(BLOB, content)
            entries.append(("100644", name, object_id(BLOB, content)))
        root = tree(*entries)
        made = commit(object_id(TREE, root), parents)
        writer.whole(TREE, root)
        writer.whole(COMMIT, made)
        parents = [object_id(COMMIT, made)]
    store.add(writer.finish())


def noise(*seed):
    return random.Random(str(seed)).randbytes(1000)


def test_repack_stops_early_if_its_sample_finds_no_similar_versions(tmp_path):
    store = PackStore(tmp_path)
    push_versions(store, lambda number, version: (b"%02d" % number, noise(number, version)))
    with mock.patch.object(merger.Merger, "write_delta", side_effect=AssertionError):
        assert consolidate(store, gain_min=0.1, may_estimate=True) is None
    [pack] = store.packs.packs
    assert searched_bytes(pack.path, pack.digest) == pack.pack_bytes


@pytest.mark.parametrize("is_renamed", [False, True])
def test_sampling_detects_one_edited_file_among_unrelated_versions(tmp_path, is_renamed):
    def content_of(number, version):
        if number:
            return b"%02d" % number, noise(number, version)
        edited = b"".join(map(noise, range(5))) + b"%d" % version
        return b"00.%d" % (version * is_renamed), edited

    store = PackStore(tmp_path)
    push_versions(store, content_of)
    assert consolidate(store, gain_min=0.1, may_estimate=True) is not None


def test_often_edited_file_is_stored_as_one_whole_copy_and_delta_chains_of_bounded_depth(tmp_path):
    history = History(tmp_path)
    for _ in range(3):
        history.edit(60)
        consolidate(history.store, head=history.head)
    found, packs = depths(history.store), history.store.packs
    assert merger.CHAIN_DEPTH_MAX <= max(found.values()) <= merger.STORED_DEPTH_MAX
    whole = [oid for oid in found if not found[oid] and packs.object_type(oid) == BLOB]
    assert whole == [object_id(BLOB, history.content)]


def test_default_branchs_version_is_stored_whole_even_if_newer_versions_exist(tmp_path):
    history = History(tmp_path)
    for _ in range(3):
        history.edit(2)
        head, content = history.head, history.content
        history.edit(2)
        assert consolidate(history.store, head=head).pack_bytes < 1.2 * SIZE
        assert depths(history.store)[object_id(BLOB, content)] == 0


@pytest.mark.parametrize("seed", range(6))
def test_merging_random_subsets_of_packs_keeps_all_objects(tmp_path, seed):
    store, _ = pushed_in_steps(tmp_path, seed, 15, list(ObjectFormat)[seed % 2])
    expected, chance = ids(store.packs), random.Random(seed)
    while len(store.digests) > 1:
        old = chance.sample(store.digests, min(4, len(store.digests)))
        consolidate(store, old, head=chance.choice(sorted(expected)))
        assert ids(store.packs) == expected
    store.fsck()


def test_single_pack_is_shrunk_once_and_then_left_alone(tmp_path):
    history = History(tmp_path)
    history.edit(10)
    switch(history.store, merge(history.store), list(history.store.digests))
    assert history.store.packs.packs[0].pack_bytes > 10 * SIZE
    assert consolidate(history.store, gain_min=0.1).pack_bytes < 1.2 * SIZE
    assert consolidate(history.store, gain_min=0.1) is None


def test_low_gain_keeps_the_old_pack_and_dissimilar_objects_are_not_retried(tmp_path):
    history = History(tmp_path)
    store = history.store
    for _ in range(10):
        history.content = history.fresh(SIZE)
        history.edit()
    switch(store, merge(store), list(store.digests))
    with mock.patch.object(merger, "may_be_similar", wraps=merger.may_be_similar) as tries:
        assert consolidate(store, gain_min=0.1) is None
        assert (tries.call_count >= 9, store.quarantined()) == (True, set())
        tries.reset_mock()
        history.edit()
        consolidate(store, head=history.head)
    assert tries.call_count == 1


@pytest.mark.parametrize("lack", ["time", "memory", "size"])
def test_pushed_deltas_are_kept_if_the_search_lacks_time_or_memory(tmp_path, monkeypatch, lack):
    history = History(tmp_path)
    history.edit(10, thin=True)
    if lack == "memory":
        monkeypatch.setattr(merger, "reverse_delta", mock.Mock(side_effect=MemoryError))
    if lack == "size":
        monkeypatch.setattr(delta_search, "DELTA_OBJECT_BYTES_MAX", 1000)
    history.store.digests.reverse()  # the whole copies come first
    made = consolidate(history.store, cpu_s_max=-1 if lack == "time" else 300)
    assert made.pack_bytes < 1.2 * SIZE
    assert depths(history.store)[object_id(BLOB, history.content)] == 9
    (pack,) = history.store.packs.packs
    assert bool(searched_bytes(pack.path, pack.digest)) == (lack == "size")


@pytest.mark.parametrize("thin", [False, True])
def test_clone_from_unmerged_packs_is_about_as_small_as_with_git(tmp_path, thin):
    """Such as packs of several ages, or those that a fork inherited."""
    history = History(tmp_path, "binary")
    store = history.store
    for number, count in enumerate([3, 55, 3, 3]):
        history.edit(count, thin=thin)
        consolidate(store, store.digests[number:], head=history.head)
    history.edit(5, thin=thin)
    store.digests.sort()  # as in a fork
    assert clone_bytes(history, tmp_path) < 1.25 * history.git_bytes()


def test_deltas_against_unrelated_files_are_replaced_in_clones_and_merges(tmp_path):
    """git fast-import takes the last blob as the base, and a push reuses that delta."""
    history = History(tmp_path, "lines")
    other, writer = history.fresh(SIZE), PackWriter()
    writer.whole(BLOB, other)
    history.edit()
    history.store.add(writer.finish())
    history.edit(10, base=other)
    assert clone_bytes(history, tmp_path) < 1.25 * history.git_bytes()
    assert consolidate(history.store).pack_bytes < 2 * history.git_bytes()  # with `other`


def test_later_repack_reverses_deltas_that_a_timed_out_merge_kept(tmp_path):
    history = History(tmp_path)
    history.edit(50, thin=True)
    consolidate(history.store, cpu_s_max=0)
    assert depths(history.store)[object_id(BLOB, history.content)] == 49
    consolidate(history.store, head=history.head)
    assert depths(history.store)[object_id(BLOB, history.content)] == 0


def test_an_edit_of_a_large_file_is_fetched_as_a_delta_after_a_merge(tmp_path):
    history = History(tmp_path)
    history.content += bytes(9 << 20)
    history.edit()
    had = (history.head,)
    history.edit(thin=True)
    consolidate(history.store, head=history.head)
    request = FetchRequest(version=2, wants=(history.head,), done=True, thin_pack=True)
    sent = tmp_path / "fetch.pack"
    build_pack(CommitReader(history.store.packs), request, Negotiation(had), [], sent)
    assert sent.stat().st_size < 2000


def test_pack_merge_still_deltifies_objects_above_the_size_limit_for_pushed_deltas(tmp_path):
    history = History(tmp_path)
    history.edit(2)
    limits = StorageLimits(delta_result_bytes_max=SIZE // 2)
    assert consolidate(history.store, limits=limits, head=history.head).pack_bytes < 1.2 * SIZE


def is_tangled(store, head, *branches):
    return islands.Islands(store.packs, store.packs.packs, head, branches).is_tangled


@pytest.mark.parametrize("state", ["pushed", "with a table", "searched", "out of time"])
def test_pack_with_deltas_across_islands_is_rewritten_even_without_size_gain(tmp_path, state):
    store = PackStore(tmp_path)
    pushed, (_, head, branch, pull) = tangled_pack(210, 210)
    store.add(pushed)
    (pack,) = store.packs.packs
    if state == "out of time":  # without a table, it finds no islands and makes no copy
        assert consolidate(store, head=head, gain_min=0.1, cpu_s_max=-1) is None
    if state in ("with a table", "out of time"):
        write_pack_changes(store.packs, pack)
        with mock.patch.object(islands, "_changed", side_effect=AssertionError):
            assert is_tangled(store, head)
    if state == "searched":
        mark_searched(pack, pack.pack_bytes)
    assert [missing_bases(store.packs, store.path, tip) for tip in (head, branch)] == [210, 210]
    cpu_s = -1 if state == "out of time" else 300
    made = consolidate(store, head=head, branches=[branch], gain_min=0.1, cpu_s_max=cpu_s)
    assert [missing_bases(store.packs, store.path, tip) for tip in (head, branch)] == [0, 0]
    whole_copies = 3 if state == "out of time" else 1  # without a search, one for each island
    assert made.pack_bytes < 1.1 * whole_copies * len(pushed)
    assert not is_tangled(store, head, branch)
    store.fsck(pull)


def test_pack_needs_a_rewrite_only_if_many_replaceable_deltas_cross_delta_islands(
    tmp_path, monkeypatch
):
    store = PackStore(tmp_path, ObjectFormat.SHA256)
    pushed, (_, head, branch, pull) = tangled_pack(100, 5, store.object_format)
    store.add(pushed)
    monkeypatch.setattr(islands, "_TANGLED_OBJECTS_MIN", 1)
    assert not is_tangled(store, head, branch)
    monkeypatch.setattr(islands, "_TANGLED_PART_MIN", 0.01)
    assert is_tangled(store, head, pull)
    assert is_tangled(store, None, branch)
    assert not is_tangled(store, pull, head)
    monkeypatch.setattr(islands, "DELTA_OBJECT_BYTES_MAX", 1000)
    assert not is_tangled(store, head, branch)


@pytest.mark.parametrize("seed", range(6))
def test_merged_branch_never_depends_on_a_delta_base_that_only_other_refs_reach(tmp_path, seed):
    store, source = pushed_in_steps(tmp_path, seed, 5, list(ObjectFormat)[seed % 2])
    line = git_bytes("rev-list", "--first-parent", "HEAD", cwd=source).decode().split()
    consolidate(store, head=bytes.fromhex(line[0]))
    branch, head = (bytes.fromhex(line[len(line) * part // 4]) for part in (1, 2))
    assert missing_bases(store.packs, source, head)
    if seed % 3:
        write_pack_changes(store.packs, store.packs.packs[0])
    writer = PackWriter(store.object_format)
    writer.whole(BLOB, b"a later push")
    store.add(writer.finish())
    consolidate(store, head=head, branches=[branch])
    assert [missing_bases(store.packs, source, tip) for tip in (head, branch)] == [0, 0]
