"""Creates a large repository under a temporary path, so that nobody sees it half filled.

It is filled in several transactions under a path of its own, `.importing/REQUEST-…`, and gets the
wanted one with one entry of the directory once all is there. The last of the transactions has the
request's own id: with the path that the repository has by then, that shows whether the request is
done.

The temporary repository is deleted after a certain failure. So is one that an earlier attempt of
the same request left when its node died.
"""

import contextlib
import dataclasses
import logging
import os
from collections.abc import Sequence

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.path_answer import PathAnswer
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.core_client.rejections import foreign_request
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.stored_results import STAGING_PREFIX
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.reservations import Reservation, Reservations
from quorepo.rpc.edge.writes.transactions import Transactions, TransactionSeries, refusal_reasons
from quorepo.rpc.edge.writes.verification import Target, Verification, Verified, Verifier
from quorepo.storage.errors import NotFound, OutcomeUnknown, QuorepoError, Rejected, Unavailable
from quorepo.storage.processes.logs import fields, request_text

log = logging.getLogger(__name__)


@dataclasses.dataclass(eq=False, repr=False)
class StagedRepositories:
    """Fills a new repository under a temporary path, and renames it when it is complete."""

    reads: Reads
    reservations: Reservations
    transactions: Transactions
    verifier: Verifier

    def __post_init__(self) -> None:
        self._directory = self.reads.states.reader(GROUP_DIRECTORY)

    async def reserve_path(self, target: Target, origin: Origin) -> tuple[Target, Reservation]:
        """Reserves a temporary path under which this request fills a new repository, and deletes
        what its earlier attempts left.

        Raises:
            Unavailable: not known; nothing happened.
        """
        start = STAGING_PREFIX + request_text(origin.request_id)
        for left, counter in await self.reads.states.in_thread(lambda: self._living(start)):
            needs_grants = origin.ctx is not None and not origin.ctx.identity.reads_all
            if needs_grants and await self.reads.creator(left.repository_id) != origin.actor:
                raise foreign_request()
            aside = Reservation(f"{left.path}-left", left.repository_id, left.group)
            try:
                # An attempt that still runs can't finish any more, or has just done so.
                await self.reservations.rename(left, aside.path, counter, origin.another())
            except NotFound:
                continue
            except OutcomeUnknown as error:  # whether what is left was moved away
                raise Unavailable(error.message, next_step="try again") from error
            await self.drop(aside, origin)
        here = dataclasses.replace(target, path=f"{start}-{os.urandom(4).hex()}")
        return here, await self.transactions.reserve_path(here, origin.another())

    async def fill(
        self,
        answer: PathAnswer,
        verified: Verified,
        parts: Sequence[Sequence[RefChange]],
        series: TransactionSeries,
        origin: Origin,
        verification: Verification,
        head: bytes,
    ) -> log_pb2.TransactionResult:
        """Creates a repository that stays under a temporary path until it is complete, and sets its
        refs with one transaction for each of `parts`. A retry of the request gets `answer`.

        Raises:
            NotFound: it was deleted meanwhile, maybe by another attempt at the same request.
            Rejected, Unavailable: certainly not made.
        """
        try:
            for number, part in enumerate(parts, 1):
                is_last = number == len(parts)
                if series.is_begun:
                    verification = self.verifier.begin(part, _no_progress)
                result = await self.transactions.commit(
                    verified,
                    part,
                    atomic=True,
                    origin=origin if is_last else origin.another(),
                    verify=verification.verify,
                    series=series,
                    answer=dataclasses.replace(answer, is_staged=True, is_filled=is_last).encode(),
                    must_create=not series.is_begun,
                    head=b"" if series.is_begun else head,
                    any_names=True,
                )
                for position, reason in refusal_reasons(
                    result, part, verified.target.object_format
                ).items():
                    name = part[position].name[:200].decode("utf-8", "backslashreplace")
                    raise Rejected(f"ref {name!r}: {reason}; nothing was made")
        except OutcomeUnknown as error:  # of a part: it has not got its path
            await self.drop(series.reservation, origin)
            raise Unavailable(
                f"{error.message}; nothing was made", next_step="try again"
            ) from error
        except Exception:
            await self.drop(series.reservation, origin)
            raise
        return result

    async def publish(
        self, reservation: Reservation, path: str, counter: int, origin: Origin
    ) -> None:
        """Renames a completely filled repository from its temporary path to its final `path`.

        Raises:
            AlreadyExists: the path names another repository by now.
            OutcomeUnknown: retry with the same request id. Else as `fill`.
        """
        try:
            await self.reservations.rename(reservation, path, counter, origin.another())
        except OutcomeUnknown:
            raise
        except QuorepoError:
            await self.drop(reservation, origin)
            raise

    async def drop(self, reservation: Reservation, origin: Origin) -> None:
        """Tries to delete an unfinished repository under a temporary path, or to free that path.
        Raises no QuorepoError.
        """
        try:
            await self.reservations.delete(reservation, 0, origin.another(), PROPOSE_TIMEOUT_S)
        except NotFound:  # not made yet, or deleted already
            with contextlib.suppress(QuorepoError):  # a name that nobody sees is all that is left
                await self.reservations.free(reservation, origin)
        except QuorepoError as error:
            log.warning(
                "could not delete an unfinished repository",
                extra=fields(path=reservation.path, error=str(error)),
            )

    # ---- blocking reads of this node's state

    def _living(self, start: str) -> list[tuple[Reservation, int]]:
        """The repositories whose paths have this prefix, each with its revision."""
        views = [self.reads.lookup(row.path) for row in self._directory.paths(prefix=start)]
        return [
            (Reservation(view.path, view.repository_id, view.group), view.row.counter)
            for view in views
            if view is not None
        ]


def _no_progress(_text: str) -> None:
    """Discards progress: a part is verified again only if objects were pruned meanwhile."""
