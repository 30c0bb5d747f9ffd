"""The limits, connections and metrics that `sender.py` and `receiver.py` share.

Nodes stage packs ahead of a transaction, and fetch missing ones. An LFS file travels as a pack
without an index.
"""

import contextlib
import dataclasses
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
)
from typing import Any

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.pack_files import (
    PackReader,
)
from quorepo.cluster.packs.transfers import Progress, Watchdog
from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    NotFound,
    QuorepoError,
)
from quorepo.storage.packs.pack_roots import ROOTS_OBJECTS_MIN

RateLimit = Callable[[int], Awaitable[None]]

FETCH_BATCH_BYTES_MAX = 512 * 1024
UNARY_BYTES_PER_S_MIN = 16 * 1024  # a single message shows no progress
# A pack with a smaller index has too few objects for any derived file: each takes 28 bytes there.
DERIVED_INDEX_BYTES_MIN = 28 * ROOTS_OBJECTS_MIN


@dataclasses.dataclass(frozen=True, slots=True)
class PackLimits:
    """The size, time and retry limits for pack transfers between nodes."""

    chunk_bytes: int = 256 * 1024  # of a message, unless the link has just proved fast
    batch_bytes: int = 1024 * 1024  # per hop to a thread; a transfer has two batches in memory
    pack_bytes_max: int = 64 * 1024**3
    silence_s: float = 30.0  # ends a transfer of no size ...
    checked_bytes_per_s_min: int = 1024 * 1024  # ... and a peer gets time to sync and check
    fetch_rounds_max: int = 3
    retry_interval_s: float = 0.2
    drain_bytes_max: int = 64 * 1024 * 1024  # read and thrown away of a pack that is not wanted
    threads: int = 8  # mostly waiting in fsync

    def idle_timeout_s_for(self, header: peer_pb2.PackHeader) -> float:
        """Returns the idle timeout for the transfer of this pack, which grows with its size."""
        size = header.pack_bytes + header.index_bytes
        return self.silence_s + size / self.checked_bytes_per_s_min


class PeerLinks:
    """Provides the gRPC connections and idle timeouts for pack transfers in both directions."""

    def __init__(
        self, clients: PeerClients, is_unreached: Callable[[str], bool] = lambda node: False
    ) -> None:
        """`is_unreached(node)` says that Raft has lost its connection to a node."""
        self._clients = clients
        self._is_unreached = is_unreached
        self.received_at: dict[str, float] = {}  # by node

    def stub(self, peer: PeerAddress) -> Any:
        """Returns the gRPC stub of the connection to a peer that carries file transfers."""
        return self._clients.stub(peer, bulk=True)

    def watchdog(self, node: str, silence_s: float, progress: Progress | None = None) -> Watchdog:
        """Returns the idle timeout (a `Watchdog`) for one transfer to or from `node`."""
        progress = progress or Progress()
        return Watchdog(node, silence_s, self._is_unreached, self.received_at, progress)


def layout_of(layouts: Mapping[int, GroupLayout], group: int) -> GroupLayout:
    """Returns the paths of a group's folders on this node. Raises NotFound."""
    layout = layouts.get(group)
    if layout is None:
        raise NotFound(f"group {group} is not on this node")
    return layout


@contextlib.asynccontextmanager
async def reading(
    files: FileThreads,
    layouts: Mapping[int, GroupLayout],
    header: peer_pb2.PackHeader,
    offset: int = 0,
) -> AsyncIterator[PackReader]:
    """Opens the pack or LFS file that `header` names, for reading inside the `async with` block.

    Raises NotFound.
    """
    reader = PackReader(layout_of(layouts, header.group), header, offset)
    try:
        await files.read(reader.open)
        yield reader
    finally:
        files.soon(reader.close)


@dataclasses.dataclass(slots=True)
class _TransferOutcome:
    word: str = "ok"


@contextlib.contextmanager
def observe(metrics: ClusterMetrics, action: str) -> Iterator[_TransferOutcome]:
    """Records the duration and the outcome of the pack transfer in the `with` block as metrics."""
    outcome = _TransferOutcome()
    started = time.perf_counter()
    try:
        yield outcome
    except QuorepoError as error:
        outcome.word = error.reason.lower()
        raise
    except BaseException:
        outcome.word = "interrupted"
        raise
    finally:
        metrics.packs.labels(action, outcome.word).inc()
        metrics.pack_seconds.labels(action).observe(time.perf_counter() - started)
