"""The worker jobs of upload-pack, and the job that builds a pack's lookup tables, such as its
commit graph.

A fetch runs `Negotiate` first, which refuses wants that no visible tip reaches. `BuildPack` follows
if `fetch_answer.sends_pack` says so.
"""

import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from cachetools import LRUCache
from msgspec import Struct

from quorepo.storage.errors import DamagedPack, QuorepoError
from quorepo.storage.git.builder import negotiation as negotiation_module
from quorepo.storage.git.builder import pack_builder
from quorepo.storage.git.builder.base_bundle import Bundle, base_bundle
from quorepo.storage.git.builder.reachability import VisibleObjects
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.object_info import ObjectInfo, visible_infos
from quorepo.storage.git.tables.commit_graph import commit_graphs
from quorepo.storage.git.tables.commit_reader import CommitCache, CommitReader
from quorepo.storage.git.tables.derived import link_derived
from quorepo.storage.git.tables.entry_types import write_entry_table
from quorepo.storage.git.tables.pack_changes import pack_changes
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.git.tables.roots import pack_roots
from quorepo.storage.packs.pack_roots import ROOTS_OBJECTS_MIN
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import Job, JobContext

# A worker keeps the parsed commits of the repositories it served last, about 400 bytes each.
_REPOSITORIES_CACHED_MAX = 4

# A client of a partial clone asks for one object after the other. About 100 bytes per object.
_VISIBLE_CACHED_MAX = 1_000_000
_WALKS_CACHED_MAX = 3  # the API walks from HEAD, and a fetch from all refs

_visible: LRUCache[tuple[object, ...], VisibleObjects] = LRUCache(_WALKS_CACHED_MAX)
_commit_caches: LRUCache[tuple[Path, int, str], CommitCache] = LRUCache(_REPOSITORIES_CACHED_MAX)


class Negotiate(Job[Negotiation]):
    """The job that negotiates a fetch: finds the common commits, whether they suffice, and where a
    shallow history ends."""

    name = "negotiate"
    request: FetchRequest
    tips: list[bytes]
    deepen_not: list[bytes]
    reads_all_trees: bool = True  # see `check_wants`

    def run(self, context: JobContext) -> Negotiation:
        """Finds a fetch's common commits and shallow boundary, and whether to send the pack."""
        reader, request, tips = _reader(context.repository), self.request, self.tips
        negotiate = partial(
            negotiation_module.negotiate, reader, request, tips, self.deepen_not,
            reads_all_trees=self.reads_all_trees,
        )  # fmt: skip
        if set(tips).issuperset(request.wants) and not (request.deepens and request.client_shallow):
            return negotiate()
        with visible_objects(context.repository, tips) as visible:
            return negotiate(visible)


class BuiltPack(Struct):
    """Describes the pack that a worker built for a fetch, as the byte ranges (file, start, end) to
    send.

    `packs` are the digests of the stored packs among these files.
    """

    pack_bytes: int
    objects: int
    parts: tuple[tuple[Path, int, int], ...]
    is_sealed: bool
    packs: frozenset[bytes] = frozenset()
    exceeds_wants: bool = False
    file_crc32: int = 0
    unchecked: tuple[tuple[bytes, int], ...] = ()  # the digest and the size of each pack


class BuildPack(Job[BuiltPack]):
    """The job that writes the pack for a fetch to the new file `out`.

    With `by_reference`, the result may name byte ranges of stored packs instead of copying them.
    With `is_push`, the pack relies only on the trees of the receiver's boundary commits, as git's
    pushes do. Gerrit refuses a pack that relies on older ones.
    """

    name = "build_pack"
    has_long_result = True
    request: FetchRequest
    negotiation: Negotiation
    tips: list[bytes]
    tags: list[tuple[bytes, bytes]]
    out: Path
    by_reference: bool = False
    is_push: bool = False

    def run(self, context: JobContext) -> BuiltPack:
        """Writes the pack for a fetch, and returns the byte ranges of files to send."""
        result = pack_builder.build_pack(
            _reader(context.repository),
            self.request,
            self.negotiation,
            self.tags,
            self.out,
            context.progress,
            tips=self.tips,
            by_reference=self.by_reference,
            uses_tables=not (self.is_push and self.negotiation.common),
        )
        parts = tuple(
            (part.pack.path if part.pack else self.out, part.start, part.end)
            for part in result.parts
        )
        packs = frozenset(part.pack.digest for part in result.parts if part.pack)
        return BuiltPack(
            result.pack_bytes,
            result.objects,
            parts,
            result.is_sealed,
            packs,
            result.exceeds_wants,
            result.file_crc32,
            tuple((pack.digest, pack.pack_bytes) for pack in result.unchecked),
        )

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.out]


class ObjectInfos(Job[list[ObjectInfo | None]]):
    """The worker job for git's `object-info` command, which returns each requested object's size
    and type, or None if no visible ref reaches it.
    """

    name = "object_info"
    oids: tuple[bytes, ...]
    tips: list[bytes]

    def run(self, context: JobContext) -> list[ObjectInfo | None]:
        """Returns each requested object's size and type; None if no visible ref reaches it."""
        with visible_objects(context.repository, self.tips) as visible:
            return visible_infos(context.repository.open(), self.oids, visible)


class FindBundle(Job[Bundle | None]):
    """The job that finds the bundle to offer to a cloning client (git's bundle-uri)."""

    name = "bundle"
    tips: list[bytes]

    def run(self, context: JobContext) -> Bundle | None:
        """Describes the git bundle to offer to a cloning client; None if there is none."""
        return base_bundle(_reader(context.repository), self.tips)


class Derive(Job[None]):
    """The job that builds a pack's derived files, such as its commit graph, unless they exist."""

    name = "derive"
    digest: bytes
    holder_id: str = ""  # a related repository that may have the files already

    def run(self, context: JobContext) -> None:
        """Builds a pack's missing lookup tables, such as its reverse index and commit graph."""
        objects = context.repository.open()
        pack = next((one for one in objects.packs if one.digest == self.digest), None)
        if pack is None:
            return

        if self.holder_id:
            link_derived(context.repository.layout, pack, self.holder_id)
        is_linked = self.holder_id and pack_changes(objects, pack) is not None
        if not is_linked and not pack.is_sound():  # none of the long work would be stored
            raise DamagedPack(f"pack {pack.path.name!r} or its index is damaged")

        write_entry_table(objects, pack)
        commit_graphs(objects)
        if pack.object_count >= ROOTS_OBJECTS_MIN:
            pack_roots(objects, pack)
        if pack_changes(objects, pack) is None:
            write_pack_changes(objects, pack, context.progress)


def clear_reachability_cache() -> None:
    """Clears this worker's cached reachability walks, which keep their repositories' packs open."""
    _visible.clear()


@contextlib.contextmanager
def visible_objects(repository: PackSetDescription, tips: list[bytes]) -> Iterator[VisibleObjects]:
    """Yields the objects that `tips` reach. Continues a recent walk from the same tips."""
    key = (repository.key, *tips)
    visible = _visible.pop(key, None)
    if visible is None:
        visible = VisibleObjects(_reader(repository), tips)

    try:
        yield visible
    except QuorepoError as error:
        if "want" in error.metadata:  # after any other error, a walk may have failed half way
            _visible[key] = visible
        raise
    else:
        _visible[key] = visible
    finally:
        while sum(map(len, _visible.values())) > _VISIBLE_CACHED_MAX:
            _visible.popitem()


def _reader(repository: PackSetDescription) -> CommitReader:
    return CommitReader(repository.open(), _commit_caches.setdefault(repository.key, CommitCache()))
