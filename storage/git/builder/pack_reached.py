"""The worker job that packs exactly the objects reachable from some tips, with no extra delta
bases.
"""

from pathlib import Path

from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.workers.jobs import Job, JobContext


class PackReached(Job[int]):
    """The job that packs exactly the objects that `tips` reach into the new file `out`. It returns
    the file's size."""

    name = "fork"
    tips: list[bytes]
    out: Path

    def run(self, context: JobContext) -> int:
        """Writes a pack of exactly the objects reachable from the job's tips, and returns its size
        in bytes.
        """
        request = FetchRequest(version=2, wants=tuple(self.tips), done=True, ofs_delta=True)
        build_pack(CommitReader(context.repository.open()), request, Negotiation(), [], self.out)
        return self.out.stat().st_size

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.out]
