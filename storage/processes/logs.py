"""Structured log lines: one line per event on standard error, in every process.

`extra={"fields": {...}}` adds fields. As text a line is `key=value`, values quoted when they need
it; as JSON it is one object. Either way every character that does not print is escaped: clients
choose some of them, and operators read them on a terminal. Secrets must never be passed in.

Owns the form of a line, its level, and which request a task works for: a line that such a task
writes names it.
"""

import contextvars
import io
import json
import logging
import os
import re
import sys
import time
from typing import Any, Literal, TextIO

from quorepo.storage.processes.pipes import unread_bytes

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]

RELAY_VARIABLE = "QUOREPO_LOG_RELAY"  # the `stream_id` of the supervisor's pipe, a space, its size
DROPPED_MARK = "\0dropped "  # begins a line that tells the relay how many lines a child dropped

_RELAY_POLL_S = 0.005
_RELAY_POLLS_MAX = 20
_PLAIN = re.compile(r"[\w.:/@+-]+")
_PASSED_ON = re.compile(r"time=\S+ level=(debug|info|warning|error|critical) ")
_OURS = "quorepo"
_LEVEL_NAMES = {n: logging.getLevelName(n).lower() for n in range(0, 60, 10)}
_PRIORITIES = {10: "<7>", 20: "<6>", 30: "<4>", 40: "<3>", 50: "<2>"}  # by level; sd-daemon(3)


def fields(**values: object) -> dict[str, dict[str, object]]:
    """Returns the `extra` of a log call: `log.info("pack staged", extra=fields(digest=…,
    bytes=…))`.
    """
    return {"fields": values}


def request_text(request_id: bytes) -> str:
    """Formats a request id as a UUID, as clients and log lines show it. Bytes of another length are
    shown in hex.
    """
    text = request_id.hex()
    if len(text) != 32:
        return text
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


class LoggedRequest:
    """Holds the id of the request that a task serves, so that its log lines can name it."""

    __slots__ = ("request_id",)

    def __init__(self, request_id: bytes = b"") -> None:
        """Holds a request's id for log lines. The id is empty until it is known."""
        self.request_id = request_id


_work: contextvars.ContextVar[LoggedRequest | None] = contextvars.ContextVar("work", default=None)


def set_logged_request(work: LoggedRequest | None) -> contextvars.Token[LoggedRequest | None]:
    """Sets the request whose id appears in the log lines of this task, and of the tasks that it
    starts.
    """
    return _work.set(work)


def reset_logged_request(token: contextvars.Token[LoggedRequest | None]) -> None:
    """Restores the request id that this task's log lines had before `set_logged_request` returned
    `token`. Call it in the same task.
    """
    _work.reset(token)


def get_logged_request() -> LoggedRequest | None:
    """Returns the request whose id appears in this task's log lines, or None."""
    return _work.get()


def _priorities() -> dict[int, str]:
    """Returns the prefix of each level's lines, if standard error is systemd's journal.

    Children inherit the variable, so only its device and inode prove that (systemd.exec(5)).
    """
    stream = os.environ.get("JOURNAL_STREAM")
    return _PRIORITIES if stream and stream == stream_id(2) else {}


def stream_id(descriptor: int) -> str:
    """Returns a descriptor's device and inode, in the form of systemd's JOURNAL_STREAM."""
    status = os.fstat(descriptor)
    return f"{status.st_dev}:{status.st_ino}"


def print_error(text: str) -> None:
    """Prints plain text to standard error. The journal files each of its lines as an error."""
    prefix = _priorities().get(logging.ERROR, "")
    sys.stderr.write("".join(f"{prefix}{line}\n" for line in text.splitlines()))
    sys.stderr.flush()


class _Handler(logging.StreamHandler[TextIO]):
    """A log handler that writes each line in one call, so that no other process can split it."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self._priorities = _priorities()

    def format(self, record: logging.LogRecord) -> str:
        return self._priorities.get(record.levelno, "") + super().format(record)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.stream.write(f"{self.format(record)}\n")
            self.stream.flush()
        except Exception:  # a log line must not make its caller fail  # noqa: BLE001
            self.handleError(record)


class _RelayedHandler(_Handler):
    """A child's log handler, which drops lines while the supervisor does not read its pipe."""

    def __init__(self, stream: TextIO, pipe_bytes: int) -> None:
        super().__init__(stream)
        # The kernel may fill only half of each page. The rest is for native output and tracebacks.
        self._unread_bytes_max = pipe_bytes // 3
        self._dropped = 0

    def format(self, record: logging.LogRecord) -> str:
        mark = f"{DROPPED_MARK}{self._dropped}\n" if self._dropped else ""
        return mark + super().format(record)

    def emit(self, record: logging.LogRecord) -> None:
        if self._has_space():
            super().emit(record)
            self._dropped = 0
        else:
            self._dropped += 1

    def _has_space(self) -> bool:
        """Returns whether the pipe takes a line. Only the first line of a stall waits a moment."""
        polls = 0
        while unread_bytes(2) > self._unread_bytes_max:
            if self._dropped or polls == _RELAY_POLLS_MAX:
                return False
            time.sleep(_RELAY_POLL_S)
            polls += 1
        return True


def _stderr_handler() -> _Handler:
    stream, _, pipe_bytes = os.environ.get(RELAY_VARIABLE, "").partition(" ")
    if stream and stream == stream_id(2):
        return _RelayedHandler(sys.stderr, int(pipe_bytes))
    return _Handler(sys.stderr)


class _Formatter(logging.Formatter):
    def __init__(self, process: str, node: str) -> None:
        super().__init__()
        self._process, self._node = process, node
        self._second, self._moment = -1, ""

    def _time(self, record: logging.LogRecord) -> str:
        """Formats a record's time in RFC 3339, UTC. Caches the second, which most lines share."""
        second = int(record.created)
        if second != self._second:
            self._moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
            self._second = second
        return f"{self._moment}.{int(record.msecs):03d}Z"

    def _fields(self, record: logging.LogRecord) -> dict[str, object]:
        found: object = getattr(record, "fields", None)
        values: dict[str, object] = found if isinstance(found, dict) else {}
        work = _work.get()
        if work is not None and work.request_id and "request" not in values:
            values = {**values, "request": request_text(work.request_id)}
        if record.exc_info:
            values = {**values, "exception": self.formatException(record.exc_info)}
        return values


class _TextFormatter(_Formatter):
    def __init__(self, process: str, node: str) -> None:
        super().__init__(process, node)
        self._constant = f"node={node} process={process}" if node else f"process={process}"

    def format(self, record: logging.LogRecord) -> str:
        line = (
            f"time={self._time(record)} level={_LEVEL_NAMES[record.levelno]} {self._constant}"
            f" logger={record.name} msg={_quote(record.getMessage())}"
        )
        known = _quoted.get
        for key, value in self._fields(record).items():
            # `_quote` would look there too; a call for each field costs as much as all the rest.
            quoted = (known(value) if type(value) is str else None) or _quote(value)
            line += f" {key}={quoted}"
        return line


class _JsonFormatter(_Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": self._time(record),
            "level": _LEVEL_NAMES[record.levelno],
            "message": record.getMessage(),
            "logger": record.name,
            "node": self._node,
            "process": self._process,
        }
        for key, value in self._fields(record).items():
            # "node" and "level" are this line's own; an event may also name another node.
            line[f"about_{key}" if key in line else key] = value
        return _printable(_encode(line))


def _plain(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


_encode = json.JSONEncoder(ensure_ascii=False, default=_plain, separators=(",", ":")).encode
_encode_text = json.encoder.encode_basestring
_BARE_TYPES = frozenset({int, float, bool})


# Most values come again and again: users, paths, addresses. Quoting them was half of a line's time.
_quoted: dict[str, str] = {}
_QUOTED_MAX = 4096
_QUOTED_CHARACTERS_MAX = 80


def _quote(value: object) -> str:
    if type(value) in _BARE_TYPES:
        return str(value)
    text = value if type(value) is str else _plain(value)
    known = _quoted.get(text)
    if known is None:
        known = text if _PLAIN.fullmatch(text) else _printable(_encode_text(text))
        if len(text) <= _QUOTED_CHARACTERS_MAX:
            if len(_quoted) >= _QUOTED_MAX:
                _quoted.clear()
            _quoted[text] = known
    return known


def _printable(encoded: str) -> str:
    """Escapes the unprintable characters in JSON text, and leaves the others readable."""
    if encoded.isprintable():
        return encoded
    return "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in encoded)


def configure_logging(
    process: str, node: str = "", level: LogLevel = "info", form: LogFormat = "text"
) -> None:
    """Sends all logging of this process to standard error as structured lines.

    Libraries are never heard below `info`: what they say then is theirs, headers of requests too.
    """
    if form == "json" and isinstance(sys.stderr, io.TextIOWrapper):
        sys.stderr.reconfigure(encoding="utf-8", errors="backslashreplace")  # in any locale

    handler = _stderr_handler()
    handler.setFormatter((_JsonFormatter if form == "json" else _TextFormatter)(process, node))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    threshold = logging.getLevelNamesMapping()[level.upper()]
    root.setLevel(max(threshold, logging.INFO))
    logging.getLogger(_OURS).setLevel(threshold)
    logging.getLogger("grpc._cython.cygrpc").addFilter(_downgrade_lost_caller_error)
    # What no line shows is not looked up for each (Logging HOWTO, "Optimization"): a third of a
    # line's time, and every request writes one.
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False
    logging._srcfile = None


def warning_line(logger: logging.Logger, message: str, **values: object) -> str:
    """Formats a warning as a log line, without writing it. Logging must be configured."""
    extra = fields(**values)
    record = logger.makeRecord(logger.name, logging.WARNING, "", 0, message, (), None, extra=extra)
    return f"{logging.getLogger().handlers[0].format(record)}\n"


def _downgrade_lost_caller_error(record: logging.LogRecord) -> bool:
    """Turns gRPC's error about a caller that died during an answer into a warning without a
    traceback. No handler can catch it in every case, because gRPC sends the end itself."""
    if str(record.msg).startswith("ExecuteBatchError raised in core by servicer method"):
        record.levelno, record.levelname, record.exc_info = logging.WARNING, "WARNING", None
        record.msg = f"the client disconnected during the response: {record.msg}"
    return True


def level_of_workers() -> LogLevel:
    """Returns the log level for worker processes: this process's level, but `warning` in place of
    `info`.
    """
    threshold = logging.getLogger(_OURS).getEffectiveLevel()
    if threshold <= logging.DEBUG:
        return "debug"
    return "error" if threshold >= logging.ERROR else "warning"


def log_child_line(logger: logging.Logger, what: str, line: str, **about: Any) -> None:
    """Logs a line from a child process inside a field, so that it cannot forge another log line.
    The line keeps its level; one without a level (a traceback, native output) is a warning."""
    found = _PASSED_ON.match(line)
    level = logging.getLevelNamesMapping()[found[1].upper()] if found else logging.WARNING
    logger.log(level, what, extra=fields(**about, line=line))
