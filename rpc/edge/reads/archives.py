"""Selects the content of a tar or zip archive, for the API and for `git archive --remote`."""

import contextlib
import dataclasses
from collections.abc import Sequence

from quorepo.cluster.state.machine.lookups.lfs import lfs_files_among
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import HistoryReads, tree_of
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.history import queries, streams
from quorepo.storage.history.archives.archive_files import Export, may_substitute
from quorepo.storage.history.archives.archive_lfs import LfsContents
from quorepo.storage.history.archives.commit_names import Refs
from quorepo.storage.history.history_source import History
from quorepo.storage.history.text.commit_text import person_and_date
from quorepo.storage.packs.read_budget import TooMuchWork

_FEW_REFS = 1000
_SCANNED_TREES_MAX = 5000


@dataclasses.dataclass(frozen=True, slots=True)
class Archive:
    """A request for a tar or zip archive of the files below `folder` in a git revision.

    If `paths` is not empty, the archive has only the files at or below those paths. `kind` is one
    of the formats in `storage/history/archives/archive.py`.

    The `.gitattributes` of the whole revision apply. If `is_own_tree` is set, the folder is instead
    archived as a tree without a commit, as in `git archive REVISION:FOLDER`.
    """

    revision: bytes
    folder: bytes
    kind: str
    prefix: bytes
    paths: Sequence[bytes] = ()
    is_own_tree: bool = False

    def stream(self, history: History, view: RepositoryView, bytes_max: int) -> streams.Archive:
        """Resolves the requested git revision, and returns the job that writes its tar or zip
        archive. Raises NotFound, InvalidArgument.
        """
        commit, tree = tree_of(history, view, self.revision, self.folder)
        history.expect(self.paths)
        for path in self.paths:
            objects.entry_at(history, tree, path)
        paths = () if b"" in self.paths else self.paths  # the root includes all others
        moment = 0
        if commit:
            text = objects.commit_fields(view, commit, 0, 0)[0]
            moment = person_and_date(text.committer)[1]
        comment = commit.hex() if commit else ""
        if view.is_preview:  # attributes would let a pusher hide files from a callback
            export = None
        elif self.is_own_tree:
            export = Export(tree)
        else:
            root = tree_of(history, view, self.revision, b"")[1] if self.folder else tree
            export = Export(root, self.folder, commit, _refs(view, root))
        return streams.Archive(
            tree, self.kind, self.prefix, moment, comment, bytes_max, paths, export
        )


async def lfs_contents(
    history: HistoryReads, reads: Reads, view: RepositoryView, tree: bytes, timeout_s: float
) -> LfsContents:
    """Finds the stored LFS files that a tree points to, and keeps them on disk for the running
    task.

    Raises as `HistoryReads.ask`.
    """
    query = queries.LfsFilesOfTree(tree)
    oids = await history.ask(view, type(query), lambda _: query, lambda _, it: dict(it), timeout_s)
    await download_lfs_files(reads, view, oids)
    rows = await reads.states.in_group(
        view.group, lambda state: lfs_files_among(state, view.repository_id, oids)
    )
    reads.loads.hold_lfs(view.group, view.repository_id, list(rows))
    await reads.loads.load_lfs(reads.states.layout(view.group), view.repository_id, list(rows))
    sizes = {oid.hex(): row.size for oid, row in rows.items()}
    return LfsContents(reads.states.layout(view.group).data_dir, view.group, sizes)


async def download_lfs_files(reads: Reads, view: RepositoryView, sizes: dict[bytes, int]) -> None:
    """Downloads LFS files, by id and size, from the upstream forge if the repository is a cache of
    one. Raises if one fails.
    """
    if cache := await reads.sources.cache(view.address):
        for error in (await cache.lfs_files([file for file in sizes.items() if file[1]])).values():
            raise error


def _refs(view: RepositoryView, tree: bytes) -> Refs:
    """Returns the refs for an archive's `export-subst`.

    If there are many and the tree does not use that attribute, it returns none, to keep the job
    small.
    """
    if len(view.refs) > _FEW_REFS:
        with contextlib.suppress(TooMuchWork):
            if not may_substitute(History(view.packs, budget=_SCANNED_TREES_MAX), tree):
                return Refs()
    view.charge_all_refs()
    seen = view.git_view()
    return Refs(list(seen.refs), seen.head, seen.detached_head)
