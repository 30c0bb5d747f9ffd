"""A repository that came in several pushes, and what merges or prunes its packs."""

import random
from pathlib import Path

from quorepo.storage.disk.layout import promote_pack, retire_packs
from quorepo.storage.git.objects.deltas import make_delta
from quorepo.storage.maintenance.consolidate import merge_packs
from quorepo.storage.maintenance.delta_search import SearchOptions
from quorepo.storage.maintenance.maintenance_jobs import (
    Consolidate,
    Prune,
    RetainedRoots,
)
from quorepo.storage.maintenance.merger import base_of
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.verify.ingest import IngestResult
from quorepo.storage.workers.jobs import JobContext
from support.repositories.histories import random_repository
from support.repositories.packing import PackStore, PackWriter, commit, git_bytes, object_id, tree


def nothing(_: str) -> None:
    """Nobody listens."""


def ids(packs: PackSet) -> set[bytes]:
    return {oid for pack in packs.packs for oid in pack.iter_oids()}


def merge(store: PackStore, digests: list[bytes] | None = None) -> IngestResult:
    packs = store.cache.open(
        store.layout, store.repository_id, digests or store.digests, store.object_format
    )
    result = merge_packs(packs, store.layout.new_upload(), store.layout, nothing)
    assert result is not None
    return result


def switch(store: PackStore, result: IngestResult, removed: list[bytes]) -> None:
    promote_pack(store.layout, store.repository_id, result.digest)
    retire_packs(store.layout, [(store.repository_id, digest) for digest in removed])
    store.digests = [d for d in store.digests if d not in removed] + [result.digest]


def consolidate(store, digests, search=True, head=None):
    """Replaces these packs with one, as maintenance does. With `search`, it finds new deltas."""
    options = SearchOptions(head) if search else SearchOptions(cpu_s_max=0)
    job = Consolidate(frozenset(digests), store.layout.new_upload(), options)
    made = job.run(JobContext(store.description()))
    if made and made.digest not in digests:
        switch(store, made, digests)


def pushed_in_steps(
    folder: Path, seed: int, steps: int, object_format: ObjectFormat = ObjectFormat.SHA1
) -> tuple[PackStore, Path]:
    """A repository that came in `steps` thin pushes of all its branches."""
    source = random_repository(folder / "source", seed, 40, object_format.value)
    store = PackStore(folder / "data", object_format)
    commits = git_bytes("rev-list", "--reverse", "--topo-order", "--all", cwd=source).split()
    edges = [commits[(len(commits) - 1) * step // steps] for step in range(1, steps + 1)]
    before: list[bytes] = []
    for edge in edges:
        wants = b"\n".join([edge, *(b"^" + oid for oid in before)]) + b"\n"
        pack = git_bytes(
            "pack-objects", "--revs", "--stdout", "--thin", "--delta-base-offset",
            cwd=source, stdin=wants,
        )  # fmt: skip
        if pack[8:12] != bytes(4):
            store.add(pack)
        before.append(edge)
    rest = b"\n".join(b"^" + oid for oid in before) + b"\n"
    pack = git_bytes(
        "pack-objects", "--revs", "--all", "--stdout", "--thin", cwd=source, stdin=rest
    )
    if pack[8:12] != bytes(4):
        store.add(pack)
    return store, source


def prune_job(store: PackStore, tips: list[bytes], recent: list[bytes]) -> Prune:
    return Prune(frozenset(store.digests), RetainedRoots(tips, recent), store.layout.new_upload())


def three_commits(store: PackStore) -> list[bytes]:
    """Commits that do not know each other, each in a push of its own."""
    found = []
    for number in range(3):
        writer = PackWriter()
        blob = b"content %d" % number
        writer.whole(BLOB, blob)
        root = tree(("100644", b"file", object_id(BLOB, blob)))
        writer.whole(TREE, root)
        head = commit(object_id(TREE, root))
        writer.whole(COMMIT, head)
        store.add(writer.finish())
        found.append(object_id(COMMIT, head))
    return found


def tangled_pack(
    files: int, crossing: int, object_format: ObjectFormat = ObjectFormat.SHA1
) -> tuple[bytes, list[bytes]]:
    """Returns a pack and its commits: two of main, then one of a branch, and a pull request.

    Each commit changes all files. The first `crossing` files are deltas of their next version, and
    the others of their previous one.
    """
    writer = PackWriter(object_format)
    entries: list[list[tuple[str, bytes, bytes]]] = [[], [], [], []]
    for number in range(files):
        noise = random.Random(number).randbytes(1000)
        base = offset = None
        for version in (3, 2, 1, 0) if number < crossing else (0, 1, 2, 3):
            content = noise + bytes([version])
            if base is None or offset is None:
                offset = writer.whole(BLOB, content)
            else:
                offset = writer.ofs_delta(offset, make_delta(base, content))
            base = content
            oid = object_id(BLOB, content, object_format)
            entries[version].append(("100644", b"%06d" % number, oid))
    commits: list[bytes] = []
    for root in (tree(*listing) for listing in entries):
        made = commit(object_id(TREE, root, object_format), commits[-1:])
        writer.whole(TREE, root)
        writer.whole(COMMIT, made)
        commits.append(object_id(COMMIT, made, object_format))
    return writer.finish(), commits


def missing_bases(packs: PackSet, git_dir: Path, tip: bytes) -> int:
    """Counts the stored deltas that a clone of `tip` takes without their base, according to git."""
    listed = git_bytes("rev-list", "--objects", "--no-object-names", tip.hex(), cwd=git_dir)
    taken = {bytes.fromhex(line) for line in listed.decode().split()}
    bases = (base_of(pack, at, pack.header(at)) for pack, at in map(packs.located, taken))
    return sum(base is not None and base not in taken for base in bases)
