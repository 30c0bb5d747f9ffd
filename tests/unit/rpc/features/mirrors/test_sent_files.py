"""Which LFS files a push mirror's run uploads, and what it says of those that it cannot."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.imports.source_messages import FindMissingLfs
from quorepo.rpc.features.mirrors.records import UNCOUNTED, MirrorOutcome
from quorepo.rpc.features.mirrors.sent_files import KnownFiles, SentFiles
from quorepo.storage.history.lfs.lfs_jobs import FoundPointer, UsesOwnServer

COMPLETE = MirrorOutcome(are_files_checked=True)


def pointers(names):
    """A letter is a file, and its id and path. The file `0` is empty."""
    return [FoundPointer(name.encode(), int(name != "0"), name.encode(), b"") for name in names]


class Run:
    """A run over a repository whose `main` names the files `named`, and that has those `here`."""

    def __init__(self, named, *, here="", there="", are_checked=False, is_remote_empty=False):
        self.uploaded, self.failure, self.uses_own_server = "", None, True
        self._by_tip, self._there = {b"main": named, b"local": "l"}, there
        self.note_unchecked = AsyncMock()

        view = MagicMock(path="app", refs={b"refs/heads/" + tip: tip for tip in self._by_tip})
        files = MagicMock()
        files.reads.states.in_thread = AsyncMock(side_effect=lambda function: function())
        files.sizes = AsyncMock(
            side_effect=lambda _, oids: {oid: 1 for oid in sorted(oids) if oid.decode() in here}
        )
        known, workers = KnownFiles(are_checked, b"", self.note_unchecked), MagicMock(run=self._job)
        self.files = SentFiles(
            files, workers, 1, view, self._ask, "https://forge.example/app", known, is_remote_empty
        )

    async def _job(self, job, *_):
        if isinstance(job, UsesOwnServer):
            return self.uses_own_server
        return [one for tip in job.tips for one in pointers(self._by_tip[tip])]

    async def _ask(self, request, _progress):
        if self.failure:
            raise self.failure
        oids = [file[0] for file in request.files]
        if isinstance(request, FindMissingLfs):
            return [oid for oid in oids if oid.decode() not in self._there]
        self.uploaded += b"".join(oids).decode()
        return None

    def fail(self, **attributes):
        self.failure = SourceFailed("refused", next_step="try later")
        vars(self.failure).update(attributes)

    async def send(self, names):
        await self.files.send(pointers(names), [b"main"])

    async def finish(self):
        return await self.files.finish(lambda name: name == b"refs/heads/main")


async def test_run_uploads_once_each_file_of_mirrored_refs_that_is_not_empty_or_on_the_remote():
    run = Run("abc0", here="abcl0", there="c")
    await run.send("a")
    assert (await run.finish(), run.uploaded) == (COMPLETE, "ab")
    run.note_unchecked.assert_not_called()


@pytest.mark.parametrize("reason", ["are_checked", "is_remote_empty"])
@pytest.mark.parametrize("uses_own_server", [True, False])
async def test_history_is_searched_again_only_if_a_file_of_this_cluster_was_absent(
    reason, uses_own_server
):
    run = Run("ab", here="b", **{reason: True})
    run.uses_own_server = uses_own_server
    await run.send("a")
    outcome = await run.finish()
    assert (outcome != COMPLETE, run.note_unchecked.called) == (uses_own_server, uses_own_server)


@pytest.mark.parametrize(
    ("named", "told"), [("a", "1 LFS file ('a')"), ("abcd", "4 LFS files ('a', 'b', 'c', …)")]
)
async def test_warning_counts_the_missing_files_and_names_at_most_three(named, told):
    assert (await Run(named).finish()).warning.startswith(f"the remote lacks {told}: ")


async def test_pause_that_the_remote_asks_for_during_the_search_fails_the_run():
    (run := Run("a", here="a")).fail(wait_s=60)
    with pytest.raises(SourceFailed):
        await run.finish()


@pytest.mark.parametrize("serves_no_lfs", [True, False])
async def test_files_count_as_lost_after_a_failed_search_only_if_the_remote_serves_no_lfs(
    serves_no_lfs,
):
    (run := Run("a", here="a")).fail(serves_no_lfs=serves_no_lfs)
    outcome = await run.finish()
    assert (outcome.loss != UNCOUNTED, outcome.are_files_checked) == (serves_no_lfs, False)


@pytest.mark.parametrize(
    ("status", "is_remote_empty", "doubts_it"),
    [(404, True, True), (404, False, False), (500, True, False)],
)
async def test_failed_upload_doubts_that_the_repository_exists_only_for_404_from_an_empty_remote(
    status, is_remote_empty, doubts_it
):
    (run := Run("a", here="a", is_remote_empty=is_remote_empty)).fail(status=status)
    with pytest.raises(SourceFailed) as failed:
        await run.send("a")
    assert ("the repository exists" in failed.value.next_step) == doubts_it
