"""Finds the last commit that changed each entry of a folder, within a time limit, for the folder's
web page.

A search that ran out of time continues with the next request.
"""

from collections.abc import Iterable

from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.features.web.commit_summaries import CommitSummary, listed_summary_of
from quorepo.rpc.features.web.locations import TreeLocation
from quorepo.rpc.features.web.optional_answers import optional_answer
from quorepo.rpc.features.web.result_cache import ResultCache
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.folder_commits import FolderCommits, FolderProgress

_SEARCH_S = 3.0
_KEPT_BYTES = 8 * 1024 * 1024
_NAME_BYTES = 700  # about what a name and its commit take in memory


def summaries(history: History, oids: Iterable[bytes]) -> dict[bytes, CommitSummary]:
    """Summarizes commits, without their bodies because the results are cached. Reads packs."""
    return {oid: listed_summary_of(history, oid)._replace(body=b"") for oid in set(oids)}


class LastCommits:
    """Finds and caches the last commit that changed each entry of a folder."""

    def __init__(self, history: HistoryReads, memory: MemoryCaches) -> None:
        self._history = history
        self._kept: ResultCache[tuple[FolderProgress, dict[bytes, CommitSummary]]]
        self._kept = ResultCache(memory, _KEPT_BYTES)

    async def of_entry(self, location: TreeLocation) -> CommitSummary | None:
        """Returns the last commit that changed the page's file or folder."""
        if not location.entry.path:
            found = await self._history.read(
                location.page.view,
                lambda history: summaries(history, [location.commit]),
                small=True,
            )
            return found[location.commit]
        folder, _, name = location.entry.path.rpartition(b"/")
        return (await self.of_names(location, folder, [name])).get(name)

    async def of_names(
        self, location: TreeLocation, folder: bytes, names: list[bytes]
    ) -> dict[bytes, CommitSummary]:
        """Returns the last commit that changed each of these entries of `folder`, but omits those
        that the time-limited search did not reach.
        """
        view = location.page.view
        latest = view.repository_id, folder, names[0] if len(names) == 1 else b""
        exact = latest, location.commit, names[0], len(names)
        kept = self._kept.get(exact)
        if kept is not None and not kept[0].pending:
            return kept[1]
        earlier = kept or self._kept.get(latest)
        query = FolderCommits(location.commit, folder, names, _SEARCH_S, earlier and earlier[0])
        if (answer := await optional_answer(self._history, view, query)) is None:
            return kept[1] if kept else {}
        [traced] = answer
        known = {each.oid: each for each in earlier[1].values()} if earlier else {}
        new = [oid for _, oid in traced.found if oid not in known]
        known |= await self._history.read(view, lambda history: summaries(history, new))
        found = {name: known[oid] for name, oid in traced.found}
        for key in (exact, latest):
            self._kept.keep(key, (traced, found), _NAME_BYTES * len(names))
        return found
