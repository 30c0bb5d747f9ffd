"""Finds the LFS files that a repository's history points to and the repository lacks."""

from quorepo.cluster.state.machine.lookups.lfs import lfs_files_among
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.history.history_source import History
from quorepo.storage.history.lfs.lfs_jobs import AllPointers, FoundPointer


async def missing_files(
    history: HistoryReads, states: States, view: RepositoryView, timeout_s: float
) -> list[FoundPointer]:
    """Returns the LFS pointers in a repository's history for which it stores no file of that id and
    size, sorted by path. Raises as workers do.
    """

    def prepare(_: History) -> AllPointers:
        view.charge_all_refs()
        return AllPointers(list({*view.refs.values(), *view.refs_view().tips()}))

    pointers = await history.ask(
        view,
        AllPointers,
        prepare,
        lambda _, found: sorted(found, key=lambda one: (one.path, one.oid)),
        timeout_s,
        "fsck_timeout_s",
    )
    files = await states.in_group(
        view.group, lambda db: lfs_files_among(db, view.repository_id, (p.oid for p in pointers))
    )
    # git-lfs uploads no empty file.
    return [p for p in pointers if p.size and (p.oid not in files or files[p.oid].size != p.size)]
