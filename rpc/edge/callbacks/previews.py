"""A repository as it would be after a change, and the tokens with which callbacks read it.

A preview is a repository of its own, with a random id, in a temporary folder of links to packs.
Caches and derived files go by that id or that folder, in workers too, so nothing of a refused
change reaches the readers of the real repository. The folder is made at the first read.
"""

import asyncio
import contextlib
import dataclasses
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine.transactions import first_head
from quorepo.cluster.state.rows import PackRow, PathRow, RefRow, RepositoryRow, RepositorySnapshot
from quorepo.internal.v1.log_pb2 import PackAddition
from quorepo.rpc.common.tokens import TOKEN_PREFIX, token_digest
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.core_client.rejections import other_format
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.rights import ALLOWED, Identity, Limit
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.disk.layout import DERIVED_KINDS, GroupLayout, derived_path, new_repository_id
from quorepo.storage.disk.links import CopyFailed, link_or_copy
from quorepo.storage.errors import RepositoryNotFound, Unauthenticated, Unavailable
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.tasks import shielded


class Previews:
    """Creates the previews in which callbacks read pending changes, and tracks their tokens."""

    def __init__(self, reads: Reads, tasks: Tasks, clock: Clock, node: NodeSection) -> None:
        self.reads = reads
        self.tasks = tasks
        self.clock = clock
        self.node = node
        self.readers: dict[bytes, PreviewReader] = {}  # by the digest of their token

    def new(
        self,
        path: str,
        real: RepositoryView | None,
        object_format: ObjectFormat,
        refs: Mapping[bytes, bytes | None],
        packs: Sequence[PackAddition] = (),
        head: bytes = b"",
    ) -> Preview:
        """Creates a preview: the repository `real` as it would be with these refs, packs and HEAD.
        The caller closes it.
        """
        return Preview(self, path, real, object_format, refs, packs, head)


class Preview:
    """A temporary repository in which a pending change is already applied.

    The HTTP service that must approve the change (a callback) reads it. Only the event loop may use
    this object, and its creator must close it.
    """

    def __init__(
        self,
        previews: Previews,
        path: str,
        real: RepositoryView | None,
        object_format: ObjectFormat,
        refs: Mapping[bytes, bytes | None],
        packs: Sequence[PackAddition] = (),
        head: bytes = b"",
    ) -> None:
        """`refs`: the new values, None for a deletion. `head`: the new branch of HEAD, if any."""
        self._previews = previews
        self._real = real
        self._object_format = object_format
        self._refs = refs
        self._packs = packs
        self._head = head
        self.path = path
        self.creates = real is None
        self.repository_id = new_repository_id()
        self._folder = previews.node.data_dir / "tmp" / f"preview-{self.repository_id}"
        self._making: asyncio.Task[RepositoryView] | None = None

    @contextlib.contextmanager
    def token(self, actor: str) -> Iterator[str]:
        """Provides a token that can read this preview on this node until the `with` block ends."""
        token = f"{TOKEN_PREFIX}preview_{secrets.token_hex(24)}"
        reader, readers = PreviewReader(self, actor), self._previews.readers
        readers[token_digest(token)] = reader
        try:
            yield token
        finally:
            reader.has_ended = True
            del readers[token_digest(token)]

    async def view(self) -> RepositoryView:
        """Returns a readable view of the repository with the pending change applied; the first call
        builds it. Raises Unavailable if a pack left this node.
        """
        if self._making is None:
            self._making = self._previews.tasks.spawn(
                self._previews.reads.states.in_thread(self._make), "preview"
            )
        return await shielded(self._making)

    def close(self) -> None:
        """Removes the preview's temporary directory in the background; call it after all of the
        preview's tokens have ended.
        """
        if self._making is not None:
            self._previews.tasks.spawn(self._remove(self._making), "remove preview")

    async def _remove(self, making: asyncio.Task[RepositoryView]) -> None:
        await asyncio.wait((making,))
        await asyncio.to_thread(shutil.rmtree, self._folder)

    def _make(self) -> RepositoryView:
        """Creates the preview's folder, and returns a view with the change applied. Blocks."""
        real = self._real
        reads = self._previews.reads
        if real is not None:
            real.require_pinned()
        self._folder.mkdir(mode=0o700)

        if real is None:
            group = GROUP_STORAGE
            now_ms = self._previews.clock.now_ms()
            row = RepositoryRow(
                self.repository_id, 1, 0, self._object_format, b"", 0, b"", now_ms, None
            )
            before = RepositorySnapshot(row, [], [], 0, 0)
        else:  # read again: a consolidation may have replaced the packs of the view
            group = real.group
            before = reads.snapshot(group, real.repository_id)
            stored = before.repository
            if not stored.is_undecided and stored.object_format is not self._object_format:
                raise other_format(self.path, self._object_format)

        layout = GroupLayout(self._folder, group)
        packs = self._link_packs(before, reads.states.layout(group), layout)

        refs = {**dict(before.refs), **self._refs}
        detached_head = refs.pop(b"HEAD", None)
        row = self._row(before, detached_head)
        rows = [RefRow(name, oid) for name, oid in sorted(refs.items()) if oid]
        path = PathRow(self.path, self.repository_id, group, row.created_ms)

        history_id = self.repository_id
        if real is not None and real.path == self.path:
            history_id = real.repository_id
        elif real is not None:  # the callbacks of a new path see as much as a fork there would
            row = dataclasses.replace(row, forked_from=real.repository_id)

        view = reads.synthetic_view(path, RepositorySnapshot(row, rows, packs, 0, 0), layout)
        view.history_id = history_id
        view.is_preview = True

        if real is not None and real.path == self.path:  # at a new path, all commits are new
            head = before.repository.detached_head
            # A landing is checked against the landings before it, which are not stored yet.
            previewed = {name: real.refs[name] for name in self._refs if name in real.refs}
            view.refs_before = ({b"HEAD": head} if head else {}) | dict(before.refs) | previewed
        return view

    def _row(self, before: RepositorySnapshot, detached: bytes | None) -> RepositoryRow:
        row = dataclasses.replace(
            before.repository, repository_id=self.repository_id, object_format=self._object_format
        )
        if self._head or detached:
            return dataclasses.replace(row, head=self._head or row.head, detached_head=detached)
        branches = [n for n, oid in self._refs.items() if oid and n.startswith(b"refs/heads/")]
        if branches and not before.refs and row.head not in branches:
            return dataclasses.replace(row, head=first_head(branches))
        return row

    def _link_packs(
        self, before: RepositorySnapshot, real: GroupLayout, own: GroupLayout
    ) -> list[PackRow]:
        real_id = before.repository.repository_id
        for name in ("pack", "info"):
            (own.repository(self.repository_id) / "objects" / name).mkdir(parents=True)
        packs = {pack.digest: pack for pack in before.packs}
        inline = {new.digest: (new.pack, new.index) for new in self._packs if new.pack}
        for new in self._packs:
            sizes = new.pack_bytes, new.index_bytes, new.object_count
            thin = new.thin_bytes, new.thin_object_count
            packs.setdefault(new.digest, PackRow(new.digest, new.index_digest, *sizes, *thin, 0))
        for digest in packs:
            home = real.pack_paths(real_id, digest)
            # A pack may move home while the other places are tried.
            locations = [home, *real.pack_paths_elsewhere(real_id, digest), home]
            files = own.pack_paths(self.repository_id, digest)
            for part, file in enumerate(files):
                if digest in inline:
                    file.write_bytes(inline[digest][part])
                elif not _link([location[part] for location in locations], file, real.copies):
                    raise Unavailable(f"pack {digest.hex()} is no longer on this node")
            for kind in DERIVED_KINDS:  # a reader derives what is missing
                known = [derived_path(home[0], digest, kind), real.quarantine_derived(digest, kind)]
                with contextlib.suppress(Unavailable):
                    _link(known, derived_path(files[0], digest, kind), real.copies)
        return list(packs.values())


class PreviewReader:
    """A `Revalidator` that authenticates a callback which reads a preview with the preview's token.

    The callback may read only the preview's temporary repository.
    """

    def __init__(self, preview: Preview, actor: str) -> None:
        self.preview = preview
        self.has_ended = False
        self._actor = actor

    def now(self) -> Identity:
        """Returns an identity that may read only the preview.

        Raises Unauthenticated once the callback has answered.
        """
        if self.has_ended:
            raise Unauthenticated("this token expired when the callback answered")
        limit = Limit(ALLOWED["read"], repository_ids=frozenset({self.preview.repository_id}))
        return Identity(self._actor, "read", limits=(limit,), is_replicated=True, revalidator=self)

    async def renewed(self, path: str = "") -> Identity:
        """Returns the identity that may read only the preview, which never needs to be
        authenticated again.
        """
        return self.now()

    async def view(self, path: str) -> RepositoryView:
        """Returns the view of the previewed repository, and raises RepositoryNotFound if the
        normalized `path` names any other.
        """
        self.now()
        if path != self.preview.path:
            raise RepositoryNotFound(path)
        return await self.preview.view()


def _link(sources: list[Path], target: Path, copies: Path) -> bool:
    """Links the first source that exists. A hard link outlasts a consolidation."""
    for source in sources:
        try:
            link_or_copy(source, target, copies)
        except FileNotFoundError:
            continue
        except CopyFailed as error:
            raise Unavailable(f"no preview can be made: {error.strerror}") from error
        return True
    return False
