"""The pack gate: keeps a log entry out of the journal until its packs are on this node's disk.

Raft commits an entry once a majority has it in its journal. So that majority also has the objects
that the entry's refs point to, whichever nodes the pack was sent to (cluster/DESIGN.md, invariant
2). A follower fetches the packs that it lacks. A pack that replaces others must also pass this
node's own check.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from quorepo.cluster.client_request import client_request_id
from quorepo.cluster.packs.durable_packs import DurablePacks, PackLost
from quorepo.cluster.packs.replacements import Replacement, ReplacementChecks, replacement_of
from quorepo.cluster.packs.reserve_commands import may_use_reserve
from quorepo.cluster.packs.transfers import SMALL_BYTES_MAX
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.interface import EVERY_SCOPE, PackNeed
from quorepo.cluster.state.levels import level_of
from quorepo.cluster.state.machine.commands import command_kind, command_scope, decode_command
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.cluster.state.machine.shared_entries import pushed_packs
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.lfs_files import lfs_name, lfs_oid
from quorepo.storage.errors import FatalError, QuorepoError, StorageFull, Unavailable
from quorepo.storage.processes.logs import LoggedRequest, fields, set_logged_request
from quorepo.storage.processes.tasks import cancel_and_wait

log = logging.getLogger(__name__)

_RETRY_INTERVAL_S = 0.2
# A wrong replacement stays wrong: the log waits for an operator, or for a leader that drops it.
_REFUSED_INTERVAL_S = 30.0
_LFS_FETCHES_MAX = 16  # at a time; the entries of one message may name thousands of files
_SMALL_LFS_FETCHES_MAX = 64


class UncheckedReplacement(PackNeed):
    """A merged or pruned pack that is on disk, but that this node has not verified yet.

    If the check cannot run because one of the replaced packs is lost, `digest` identifies that lost
    pack. Otherwise `digest` is empty.
    """


def pack_needs(command: log_pb2.Command) -> list[PackNeed]:
    """Returns the packs and LFS files that a command adds, except its inline packs."""
    match command.WhichOneof("kind"):
        case "add_lfs_files":
            added = command.add_lfs_files
            return [
                lfs_need(added.repository_id, file, client_request_id(command))
                for file in added.files
            ]
        case "transaction" | "shared_entry":
            packs: Sequence[log_pb2.PackAddition] = pushed_packs(command)
        case "replace_packs":
            packs = command.replace_packs.added
        case "prune":
            packs = command.prune.added
        case _:
            return []
    return [
        PackNeed(
            repository_id=command_scope(command),
            digest=pack.digest,
            index_digest=pack.index_digest,
            pack_bytes=pack.pack_bytes,
            index_bytes=pack.index_bytes,
            request_id=client_request_id(command),
        )
        for pack in packs
        if pack.encoding != log_pb2.PACK_ENCODING_INLINE
    ]


def read_scope(command: log_pb2.Command) -> str:
    """Returns which reads must wait until the command is applied: those of one repository (its id),
    all (`EVERY_SCOPE`), or none ("").
    """
    if command_kind(command) in ("stored", "release", "cut_history", "empty_tombstones"):
        return ""  # they change how long and where data is kept, and no ref, object or setting
    return command_scope(command) or EVERY_SCOPE


def lfs_need(repository_id: str, file: log_pb2.LfsFile, request_id: bytes = b"") -> PackNeed:
    """Represents an LFS file as a `PackNeed`, the description of a file that a replica must have
    before it appends a log entry.
    """
    return PackNeed(repository_id, lfs_name(file.oid), b"", file.size, 0, request_id)


def inline_packs_of(command: log_pb2.Command) -> list[log_pb2.PackAddition]:
    """Returns the packs whose bytes are inline in the command."""
    return [pack for pack in pushed_packs(command) if pack.encoding == log_pb2.PACK_ENCODING_INLINE]


def pack_header(group: int, need: PackNeed | PackLocation) -> peer_pb2.PackHeader:
    """Builds the protobuf message that identifies a pack to a peer: its group, repository, digests
    and sizes.
    """
    return peer_pb2.PackHeader(
        group=group,
        digest=need.digest,
        index_digest=need.index_digest,
        pack_bytes=need.pack_bytes,
        index_bytes=need.index_bytes,
        repository_id=need.repository_id,
        request_id=need.request_id if isinstance(need, PackNeed) else b"",
    )


class PackFetcher(Protocol):
    """Fetches a pack from the first of the given nodes that has it; see `PackReceiver`."""

    async def fetch(self, peers: Sequence[PeerAddress], header: peer_pb2.PackHeader) -> None:
        """Downloads a pack into quarantine from the first of `peers` that has it."""
        ...


@dataclasses.dataclass(eq=False, repr=False)
class StagedPackGate:
    """Holds a log entry back until this node durably has its packs, and fetches the missing ones.

    Implements `raft.interface.PackGate`.
    """

    held: DurablePacks
    fetcher: PackFetcher
    loop: asyncio.AbstractEventLoop
    # `sources(group, from_replica)` gives peers to ask, the best one first.
    sources: Callable[[int, str], Sequence[PeerAddress]]
    _: dataclasses.KW_ONLY
    checks: ReplacementChecks
    level: int
    packs_arrived: Callable[[int], None]  # makes Raft look at the group's waiting entries again
    # With a tier: returns when evictions have freed so many bytes. Raises Unavailable.
    await_space: Callable[[int], Awaitable[None]] | None

    def __post_init__(self) -> None:
        self._running: dict[bytes, asyncio.Task[None]] = {}
        self._lfs_fetches = asyncio.Semaphore(_LFS_FETCHES_MAX)
        self._small_lfs_fetches = asyncio.Semaphore(_SMALL_LFS_FETCHES_MAX)
        self._lost: set[tuple[int, bytes]] = set()  # packs that no node had when asked

    def missing(self, group: int, data: bytes) -> Sequence[PackNeed]:
        """Returns the packs that must be fetched or verified before the entry may be appended."""
        # A command without packs is the common case in the directory; parsing costs about 5 us.
        command = decode_command(data)
        if level_of(command) > self.level:
            raise FatalError(
                f"a log entry needs level {level_of(command)}, and this program knows level "
                f"{self.level}: start a newer quorepo on this node",
                exit_code=FatalError.EXIT_CONFIG,
            )
        for pack in inline_packs_of(command):
            self.held.expect(group, pack.digest)
        needs = [
            n for n in pack_needs(command) if not self.held.has(group, n.digest, n.repository_id)
        ]
        replacement = replacement_of(command)
        if needs or replacement is None:
            return needs
        if self.checks.passed(group, replacement):
            return ()
        lost = next((d for d in replacement.removed if self._is_lost(group, d)), b"")
        if not lost:
            self.loop.call_soon_threadsafe(self._start_check, group, replacement)
        return [UncheckedReplacement(replacement.repository_id, lost, b"", 0, 0)]

    def lost(self, group: int, needs: Sequence[PackNeed]) -> bool:
        """Returns whether no reachable node had any of these packs."""
        return all(self._is_lost(group, need.digest) for need in needs)

    def scope(self, data: bytes) -> str:
        """Returns which reads must wait until a serialized command is applied: those of one
        repository (its id), all (`EVERY_SCOPE`), or none ("").
        """
        return read_scope(decode_command(data))

    def may_use_reserve(self, data: bytes) -> bool:
        """Returns whether the command is accepted even when disk space is low."""
        return may_use_reserve(decode_command(data))

    def _is_lost(self, group: int, digest: bytes) -> bool:
        return (group, digest) in self._lost and not self.held.has(group, digest)

    def want(self, group: int, needs: Sequence[PackNeed], from_replica: str) -> None:
        """Starts fetching the packs in the background. Thread-safe."""
        self.loop.call_soon_threadsafe(self._start, group, list(needs), from_replica)

    def _start(self, group: int, needs: list[PackNeed], from_replica: str) -> None:
        for need in needs:
            if isinstance(need, UncheckedReplacement):
                continue  # its check began when it was found missing
            if need.digest in self._running or self.held.has(group, need.digest):
                continue
            task = self.loop.create_task(self._fetch(group, need, from_replica))
            self._running[need.digest] = task
            task.add_done_callback(functools.partial(self._ended, need.digest))

    def _ended(self, digest: bytes, _: asyncio.Task[None]) -> None:
        self._running.pop(digest, None)

    async def _fetch(self, group: int, need: PackNeed, from_replica: str) -> None:
        set_logged_request(LoggedRequest(need.request_id))
        slots = self._lfs_fetches if need.pack_bytes > SMALL_BYTES_MAX else self._small_lfs_fetches
        try:
            async with slots if lfs_oid(need.digest) else contextlib.nullcontext():
                sources = self.sources(group, from_replica)
                await self.fetcher.fetch(sources, pack_header(group, need))
        except PackLost as error:
            log.error(
                "no node has a pack that the log names",
                extra=fields(group=group, repository=need.repository_id, error=str(error)),
            )
            self._lost.add((group, need.digest))
            await asyncio.sleep(_RETRY_INTERVAL_S)
        except QuorepoError as error:
            # The leader sends the entry again with its next heartbeat, and the fetch restarts.
            log.warning("could not fetch a pack", extra=fields(pack=need.digest, error=str(error)))
            if isinstance(error, StorageFull) and self.await_space is not None:
                with contextlib.suppress(Unavailable):  # the next fetch reports it again
                    await self.await_space(need.pack_bytes + need.index_bytes)
            await asyncio.sleep(_RETRY_INTERVAL_S)
            return
        self.packs_arrived(group)

    def _start_check(self, group: int, replacement: Replacement) -> None:
        if any(d in self._running and not self.held.has(group, d) for d in replacement.removed):
            # The entry was only looked ahead at, and packs that it removes are on their way: it
            # would be checked against a part of them, and again when its turn comes.
            return
        name = replacement.SerializeToString(deterministic=True)
        if name not in self._running:
            task = self.loop.create_task(self._check(group, replacement))
            self._running[name] = task
            task.add_done_callback(functools.partial(self._ended, name))

    async def _check(self, group: int, replacement: Replacement) -> None:
        try:
            await self.checks.check(group, replacement, at_gate=True)
        except Unavailable as error:
            log.info("replacement not checked yet", extra=fields(group=group, error=str(error)))
            await asyncio.sleep(_RETRY_INTERVAL_S)
            return
        except QuorepoError as error:
            log.error(
                "a replacement pack failed its check and blocks the log of this replica",
                extra=fields(group=group, repository=replacement.repository_id, error=str(error)),
            )
            # The leader lets a wrong prune into the log if a push has overtaken it. This replica
            # may only be about to apply that push, and all writes would wait for the whole pause.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_REFUSED_INTERVAL_S):
                    await self.checks.wait_until_outdated(group, replacement)
            return
        self.packs_arrived(group)

    async def close(self) -> None:
        """Cancels the running fetches and checks; the sweep later deletes their partial files."""
        await cancel_and_wait(*self._running.values())
