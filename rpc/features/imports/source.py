"""The child process that talks to another git server: it fetches or pushes packs and LFS files.

    python -m quorepo.rpc.features.imports.source <process id of the parent> <log level>

source_messages.py has its requests and reports. What the server sends is not trusted: the memory of
this process is limited, and the pack is verified elsewhere, like that of a push.
"""

import contextlib
import logging
import resource
import struct
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import cast
from urllib.parse import urlsplit

from quorepo.rpc.features.imports.other_refs import other_refs_warning
from quorepo.rpc.features.imports.source_client import SourceClient
from quorepo.rpc.features.imports.source_common import (
    ByteCounter,
    RequestFailed,
    Retries,
    connections,
    report,
)
from quorepo.rpc.features.imports.source_lfs import find_missing_files, transfer_files
from quorepo.rpc.features.imports.source_messages import (
    AnyReport,
    AnyRequest,
    FailureReport,
    FetchAll,
    FetchChosen,
    Fetched,
    FindMissingLfs,
    ListForPush,
    ProgressReport,
    RemoteSettings,
    ResultReport,
    SendPush,
    TransferLfs,
)
from quorepo.rpc.features.imports.source_push import list_for_push, send_push
from quorepo.storage.errors import NotFound
from quorepo.storage.processes.logs import LogLevel, configure_logging, fields
from quorepo.storage.processes.process import die_with_parent
from quorepo.storage.processes.sampler import start_profiler_thread
from quorepo.storage.workers.job_frames import (
    decode,
    encode_in_child,
    read_body,
    send_message,
    take_over_pipes,
)

logger = logging.getLogger("quorepo.rpc.features.imports.source")  # it runs as __main__

_PREFIXES = (b"refs/heads/", b"refs/tags/")
_IMPORTED = (*_PREFIXES, b"refs/notes/")
_PACK_HEADER = struct.Struct(">4sLL")


class _PackFile:
    """Writes a fetched pack to a file, and reads the object count from its header on the way."""

    def __init__(self, path: Path, counter: ByteCounter) -> None:
        self._file = open(path, "wb", buffering=1024 * 1024)  # noqa: SIM115 - closed by `close`
        self._counter = counter
        self._start = b""

    def write(self, data: bytes) -> int:
        if len(self._start) < _PACK_HEADER.size:
            self._start += data[: _PACK_HEADER.size - len(self._start)]
            if len(self._start) == _PACK_HEADER.size:
                _magic, _version, self._counter.objects = _PACK_HEADER.unpack(self._start)
        return self._file.write(data)

    def close(self) -> None:
        self._file.close()


def main() -> int:
    """Runs the child process that talks to other git servers: serves the edge's requests until the
    input pipe closes, and returns the exit code.

    Standard output carries frames only.
    """
    die_with_parent(int(sys.argv[1]))
    start_profiler_thread("import")
    configure_logging("import", level=cast(LogLevel, sys.argv[2]))
    requests, answers = take_over_pipes()
    lock = threading.Lock()  # the threads of a failed LFS batch may still report progress

    def send(message: AnyReport) -> None:
        with lock:
            send_message(answers, message)

    while True:
        settings, request = read_body(requests), read_body(requests)
        if settings is None or request is None:
            return 0
        _serve(decode(settings, RemoteSettings), decode(request, AnyRequest), send)


def _serve(
    settings: RemoteSettings, request: AnyRequest, send: Callable[[AnyReport], None]
) -> None:
    """Runs one request under the memory limit, and reports how it ended."""
    _limit_memory(settings.memory_bytes_max)
    logger.debug("import begins", extra=fields(host=urlsplit(settings.url).hostname))

    try:
        result = encode_in_child(_run(settings, request, send))
        send(ResultReport(result))
    except RequestFailed as error:
        send(report(settings, error))
    except NotFound as error:  # a ref has moved since the listing
        send(report(settings, RequestFailed("SourceDown", f"the source says: {error.message}")))
    except MemoryError:
        words = (
            "what the source sends before its pack needs more memory than "
            f"imports.memory_bytes_max ({settings.memory_bytes_max} bytes)"
        )
        send(FailureReport("LimitExceeded", words, "imports.memory_bytes_max"))


def _run(
    settings: RemoteSettings, request: AnyRequest, send: Callable[[ProgressReport], None]
) -> object:
    match request:
        case FetchAll() | FetchChosen():
            return _fetch(settings, request, send)
        case ListForPush():
            return list_for_push(settings)
        case SendPush():
            return send_push(settings, request)
        case FindMissingLfs():
            return find_missing_files(settings, request)
        case TransferLfs():
            return transfer_files(settings, request, send)


def _fetch(
    settings: RemoteSettings,
    request: FetchAll | FetchChosen,
    send: Callable[[ProgressReport], None],
) -> Fetched:
    """Lists the source's refs, and fetches the wanted ones into the request's pack file."""
    counter = ByteCounter(settings.bytes_max, send)
    manager = connections(settings)
    client = SourceClient(manager, settings, counter)
    retries = Retries.of(settings, is_mirror=isinstance(request, FetchChosen))

    remote = retries.run(client.discover)
    head, shown = retries.run(lambda: client.listing(remote, _starts(request)))
    refs = _choose(shown, request)

    names = request.names if isinstance(request, FetchChosen) else refs
    haves = request.haves if isinstance(request, FetchChosen) else []
    # No `include-tag`: a refused tag would spoil each pack. Progress keeps the connection alive.
    options = [b"ofs-delta", b"thin-pack"] if haves else [b"ofs-delta"]
    wants = dict.fromkeys(refs[name] for name in names if name in refs)

    def download() -> None:
        """Starts the file over, because git's protocol cannot resume a pack."""
        with (
            client.converting_errors(),
            contextlib.closing(_PackFile(request.pack, counter)) as pack,
        ):
            if wants:
                with counter.attempt():
                    client.fetch(remote, wants, haves, pack.write, options)

    retries.run(download)

    warning = ""
    if isinstance(request, FetchAll):
        # Without the counter, so that refs which stay behind cannot exceed imports.bytes_max.
        warning = other_refs_warning(SourceClient(manager, settings), remote, _IMPORTED, retries)

    return Fetched(
        object_format=remote.object_format,
        refs=sorted(refs.items()),
        head=head or b"",
        head_id=shown.get(b"HEAD"),
        objects=counter.objects,
        received=counter.received,
        warning=warning,
    )


def _starts(request: FetchAll | FetchChosen) -> tuple[bytes, ...]:
    """Returns the prefixes of the refs to list."""
    if isinstance(request, FetchAll):
        return _IMPORTED
    return tuple(request.starts) or _PREFIXES


def _choose(refs: Mapping[bytes, bytes], request: FetchAll | FetchChosen) -> dict[bytes, bytes]:
    """An import's or a mirror's refs. Raises RequestFailed: too many, or none for an import."""
    starts = _starts(request)
    chosen = {n: o for n, o in refs.items() if n.startswith(starts) and not n.endswith(b"^{}")}
    if len(chosen) > request.refs_max:
        raise RequestFailed(
            "LimitExceeded",
            f"the source has {len(chosen)} branches and tags, limits.refs_per_push_max is "
            f"{request.refs_max}",
            "limits.refs_per_push_max",
        )
    has_history = any(name.startswith(_PREFIXES) for name in chosen)
    if not has_history and refs.get(b"HEAD") and isinstance(request, FetchAll):
        raise RequestFailed(
            "SourceFailed", "the source has a commit at HEAD, but no branch and no tag"
        )
    return chosen


def _limit_memory(bytes_max: int) -> None:
    _soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    wanted = bytes_max if hard == resource.RLIM_INFINITY else min(bytes_max, hard)
    resource.setrlimit(resource.RLIMIT_DATA, (wanted, hard))


if __name__ == "__main__":
    sys.exit(main())
