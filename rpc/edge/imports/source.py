"""The process of one import: fetches refs and a pack, or LFS files, from a git server.

    python -m quorepo.rpc.edge.imports.source <process id of the parent> <log level>

Owns what is asked of the server and every bound of that. A request is
one frame (storage/workers/job_frames.py). These frames go out: `{"received": bytes, "objects":
n}` now and then, `{"refs": …}` before the pack, and last `{"done": …}` or `{"error": …}`. What the
server sends is not trusted: the memory of this process is bounded, and the pack is verified
elsewhere, as that of a push. Must not know repositories of ours.
"""

from __future__ import annotations

import contextlib
import logging
import os
import resource
import struct
import sys
from collections.abc import Callable, Mapping
from typing import Any, cast
from urllib.parse import urlsplit

from quorepo.rpc.edge.imports.source_client import SourceClient
from quorepo.rpc.edge.imports.source_common import Failed, Tally, connections, patient, report
from quorepo.rpc.edge.imports.source_lfs import download_files
from quorepo.rpc.edge.imports.source_push import serve_push
from quorepo.storage.errors import NotFound
from quorepo.storage.logs import LogLevel, configure_logging, fields
from quorepo.storage.process import die_with_parent
from quorepo.storage.sampler import offer_samples
from quorepo.storage.workers.job_frames import encode_frame, read_frame

logger = logging.getLogger("quorepo.rpc.edge.imports.source")  # it runs as __main__

_PREFIXES = (b"refs/heads/", b"refs/tags/")
_PACK_HEADER = struct.Struct(">4sLL")


class _PackFile:
    """Writes a fetched pack to a file, and reads the object count from its header on the way."""

    def __init__(self, path: str, tally: Tally) -> None:
        self._file = open(path, "wb", buffering=1024 * 1024)  # noqa: SIM115 - closed by `close`
        self._tally = tally
        self._start = b""

    def write(self, data: bytes) -> int:
        if len(self._start) < _PACK_HEADER.size:
            self._start += data[: _PACK_HEADER.size - len(self._start)]
            if len(self._start) == _PACK_HEADER.size:
                _magic, _version, self._tally.objects = _PACK_HEADER.unpack(self._start)
        return self._file.write(data)

    def close(self) -> None:
        self._file.close()


def main() -> int:
    """Serves requests; returns the exit code. Standard output carries frames only."""
    die_with_parent(int(sys.argv[1]))
    offer_samples("import")
    configure_logging("import", level=cast(LogLevel, sys.argv[2]))
    requests, answers = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)

    def send(frame: dict[str, Any]) -> None:
        answers.write(encode_frame(frame))
        answers.flush()

    while (request := read_frame(requests)) is not None:
        _serve(request, send)
    return 0


def _serve(request: dict[str, Any], send: Callable[[dict[str, Any]], None]) -> None:
    _limit_memory(request["memory_bytes_max"])
    logger.debug("import begins", extra=fields(host=urlsplit(request["url"]).hostname))
    try:
        if "files" in request:
            send({"done": True, **download_files(request, send)})
        elif "push" in request:
            send({"done": True, **serve_push(request)})
        else:
            send({"done": True, "received": _fetch(request, send)})
    except Failed as error:
        send(report(request, error))
    except NotFound as error:  # a ref has moved since the listing
        send(report(request, Failed("SourceDown", f"the source says: {error.message}")))
    except MemoryError:
        words = (
            "what the source sends before its pack needs more memory than "
            f"imports.memory_bytes_max ({request['memory_bytes_max']} bytes)"
        )
        send({"error": "LimitExceeded", "message": words, "limit": "imports.memory_bytes_max"})


def _fetch(request: dict[str, Any], send: Callable[[dict[str, Any]], None]) -> int:
    tally, manager = Tally(request["bytes_max"], send), connections(request)
    if "starts" not in request:  # a mirror waits between its runs, where it holds no slot
        manager.connection_pool_kw["retries"] = patient(request, [429])
    client = SourceClient(manager, request, tally)
    remote = client.discover()
    head, shown = client.listing(remote, _starts(request))
    refs = _choose(shown, request)
    names = map(bytes.fromhex, request["names"]) if "names" in request else refs
    haves = [bytes.fromhex(oid) for oid in request.get("haves", ())]
    # No `include-tag`: a refused tag would spoil each pack. Progress keeps the connection alive.
    options = [b"ofs-delta", b"thin-pack"] if haves else [b"ofs-delta"]
    with client.translated(), contextlib.closing(_PackFile(request["pack"], tally)) as pack:
        if wants := dict.fromkeys(refs[name] for name in names if name in refs):
            client.fetch(remote, wants, haves, pack.write, options)
    send(
        {
            "refs": [[name.hex(), oid.hex()] for name, oid in sorted(refs.items())],
            "head": (head or b"").hex(),
            "head_id": shown.get(b"HEAD", b"").hex(),
            "object_format": remote.object_format.value,
            "objects": tally.objects,
        }
    )
    return tally.received


def _starts(request: dict[str, Any]) -> tuple[bytes, ...]:
    return tuple(map(bytes.fromhex, request.get("starts", ()))) or _PREFIXES


def _choose(refs: Mapping[bytes, bytes], request: dict[str, Any]) -> dict[bytes, bytes]:
    """Branches and tags, or a mirror's refs. Raises Failed: too many, or none for an import."""
    starts, refs_max = _starts(request), request["refs_max"]
    chosen = {n: o for n, o in refs.items() if n.startswith(starts) and not n.endswith(b"^{}")}
    if len(chosen) > refs_max:
        raise Failed(
            "LimitExceeded",
            f"the source has {len(chosen)} branches and tags, limits.refs_per_push_max is "
            f"{refs_max}",
            "limits.refs_per_push_max",
        )
    if not chosen and refs.get(b"HEAD") and "starts" not in request:
        raise Failed("SourceFailed", "the source has a commit at HEAD, but no branch and no tag")
    return chosen


def _limit_memory(bytes_max: int) -> None:
    _soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    wanted = bytes_max if hard == resource.RLIM_INFINITY else min(bytes_max, hard)
    resource.setrlimit(resource.RLIMIT_DATA, (wanted, hard))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


if __name__ == "__main__":
    sys.exit(main())
