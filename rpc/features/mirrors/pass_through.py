"""Proxies a fetch to the forge when a cache has no space to store its objects.

The client has seen our capabilities, and the forge may lack some of them or speak protocol 0. So
the request is encoded again for the forge, and the answer for the client.
"""

import asyncio
import contextlib
import dataclasses
import threading
from binascii import hexlify, unhexlify
from collections.abc import AsyncGenerator, Generator
from typing import TYPE_CHECKING

from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.forge_sessions import ForgeSessions
from quorepo.rpc.features.mirrors.records import Mirror
from quorepo.storage.git.protocol.fetch_answer import (
    KEEPALIVE,
    pack_frames,
    progress_frames,
    sends_pack,
)
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import ObjectFilter

if TYPE_CHECKING:
    from quorepo.rpc.features.imports.source_client import Remote, SourceClient

_BUFFERED_MAX = 16  # packets of at most 64 KiB
_LINES_MAX = 1_000_000  # of one kind, before the pack
_POLL_S = 0.5
_V0_OPTIONS = (b"multi_ack_detailed", b"side-band-64k", b"deepen-since", b"deepen-not")
_TYPES: dict[int | None, tuple[bytes, ...]]  # no object has two types
_TYPES = {0: (b"commit", b"tag"), 1: (b"commit",), 2: (b"tree",), 3: (b"blob",), 4: (b"tag",)}


async def stream_fetch(
    sessions: ForgeSessions, mirror: Mirror, remote: Remote, request: FetchRequest
) -> AsyncGenerator[Negotiation | bytes]:
    """Sends a fetch to the forge, and yields its negotiation and then the reframed pack.

    Raises as `Session`.
    """
    loop, buffer_slots = asyncio.get_running_loop(), threading.Semaphore(_BUFFERED_MAX)
    parts: asyncio.Queue[Negotiation | bytes | None] = asyncio.Queue()
    has_begun = threading.Event()

    def read(client: SourceClient) -> None:
        with contextlib.closing(_answer(client, remote, request)) as answer:
            for part in answer:
                while not buffer_slots.acquire(timeout=_POLL_S):
                    if client.cancelled.is_set():
                        return
                has_begun.set()
                loop.call_soon_threadsafe(parts.put_nowait, part)

    async def run() -> None:
        """Retries once after a fault, unless the client has a part of the first answer."""
        try:
            await sessions.run(mirror, "pass-through", read)
        except SourceFailed as error:
            if has_begun.is_set() or error.wait_s or not error.is_outage:
                raise
            await sessions.run(mirror, "pass-through", read)

    task = asyncio.create_task(asyncio.wait_for(run(), sessions.config.timeout_s))
    task.add_done_callback(lambda _task: parts.put_nowait(None))
    try:
        while (part := await parts.get()) is not None:
            yield part
            buffer_slots.release()
        await task
    except TimeoutError:
        raise SourceFailed.transient("it took longer than imports.timeout_s") from None
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def _answer(
    client: SourceClient, remote: Remote, request: FetchRequest
) -> Generator[Negotiation | bytes]:
    if not request.wants:  # `--negotiate-only`, for which no common commit is a valid answer
        yield Negotiation()
        return
    found: dict[bytes, list[bytes]] = {b"ACK": [], b"shallow": [], b"unshallow": []}
    is_ready, has_pack = False, False

    def negotiation() -> Negotiation:
        common, *boundary = (tuple(dict.fromkeys(oids)) for oids in found.values())
        return Negotiation(common, is_ready, *boundary)

    # A forge that is ready may wait for `done`, where our client expects the pack immediately.
    for done in sorted({sends_pack(request, Negotiation()), True}):
        packets = client.exchange(*_encoded(remote, request, done))
        with client.converting_errors(), contextlib.closing(packets):
            for packet in packets:
                if packet.startswith((b"\1", b"\2")):
                    if not has_pack:
                        if not (has_pack := sends_pack(request, negotiation())):
                            break
                        yield negotiation()
                    yield _reframed(request, packet)
                elif (words := packet.split())[-1:] == [b"ready"]:
                    is_ready = True
                elif words == [b"NAK"] and not done:
                    break  # in protocol 0, no flush ends a round
                elif len(words) > 1 and words[0] in found:
                    found[words[0]].append(unhexlify(words[1]))
                    if len(found[words[0]]) > _LINES_MAX:
                        raise ValueError("too many lines")
        if has_pack:
            return
        if not sends_pack(request, negotiation()):
            yield negotiation()
            return
    raise SourceFailed.transient("the forge has sent no pack")


def _reframed(request: FetchRequest, packet: bytes) -> bytes:
    if packet.startswith(b"\2"):
        return progress_frames(request, packet[1:].decode(errors="replace"))
    return pack_frames(request, packet[1:]) or (KEEPALIVE if request.side_band else b"")


def _encoded(
    remote: Remote, request: FetchRequest, done: bool
) -> tuple[Remote, list[bytes], list[bytes], list[bytes]]:
    """Returns the arguments of `SourceClient.exchange` for a request."""
    flags = {
        b"thin-pack": request.thin_pack,
        b"ofs-delta": request.ofs_delta,
        b"include-tag": request.include_tag,
        b"no-progress": request.no_progress,
        b"deepen-relative": request.deepen_relative,
    }

    offered = {*remote.capabilities, *remote.capabilities.get(b"fetch", b"").split()}
    if remote.is_v2 and request.version != 2:  # only protocol 0 sends a boundary without a pack
        v0 = dict.fromkeys([*_V0_OPTIONS, *flags, *offered], b"") | remote.capabilities
        del v0[b"version 2"]
        remote = dataclasses.replace(remote, capabilities=v0)

    if request.deepen_relative and not (remote.is_v2 or b"deepen-relative" in remote.capabilities):
        raise SourceFailed("the forge does not support --deepen")

    options = [name for name, is_set in flags.items() if is_set]
    if not remote.is_v2:  # `exchange` drops those that the forge does not offer
        options += [b"deepen-since", b"deepen-not", b"filter"]

    wants = [b"want " + hexlify(oid) for oid in request.wants]
    wants += _shallow_lines(request)
    if request.filter and b"filter" in offered:  # otherwise all objects come, as with git
        wants.append(b"filter " + _filter_spec(request.filter))

    haves = [b"have " + hexlify(oid) for oid in request.haves]
    if done:
        haves.append(b"done")
    return remote, options, wants, haves


def _shallow_lines(request: FetchRequest) -> list[bytes]:
    """Returns the lines that say where the client's history ends, and where it should end."""
    lines = [b"shallow " + hexlify(oid) for oid in request.client_shallow]
    lines += [b"deepen-not " + name for name in request.deepen_not]
    if request.depth:
        lines.append(b"deepen %d" % request.depth)
    if request.deepen_since is not None:
        lines.append(b"deepen-since %d" % request.deepen_since)
    return lines


def _filter_spec(chosen: ObjectFilter) -> bytes:
    """Formats a filter as the value of git's `--filter`."""
    specs = []
    if chosen.blob_bytes_limit == 0:
        specs.append(b"blob:none")
    elif chosen.blob_bytes_limit is not None:
        specs.append(b"blob:limit=%d" % chosen.blob_bytes_limit)
    if chosen.tree_depth is not None:
        specs.append(b"tree:%d" % chosen.tree_depth)
    specs += [b"object:type=" + name for name in _TYPES.get(chosen.only_type, ())]

    prefix = b"combine:" if len(specs) > 1 else b""
    return prefix + b"+".join(specs)
