"""Log lines: one line per event, and nothing in it that a terminal obeys."""

import contextlib
import io
import json
import logging
import sys
from collections.abc import Iterator

import grpc
import pytest
from grpc._cython import cygrpc
from support.peer_nodes import wait_until

from quorepo.storage.processes.logs import (
    LogFormat,
    LoggedRequest,
    LogLevel,
    configure_logging,
    fields,
    level_of_workers,
    log_child_line,
    reset_logged_request,
    set_logged_request,
)

# ESC, DEL, and of C1 "next line" and CSI, which some terminals obey as they do ESC [.
HOSTILE = "/a\x1b[2J\x7f\x85time=0 level=error\x9b2J\u2028\nü"


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    """What `configure_logging` has written; the logging of the tests comes back."""
    root, stream = logging.getLogger(), io.StringIO()
    handlers, level = root.handlers[:], root.level
    ours = logging.getLogger("quorepo")
    level_of_ours = ours.level
    for name in ("logThreads", "logProcesses", "logMultiprocessing", "_srcfile"):
        monkeypatch.setattr(logging, name, getattr(logging, name))
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logging("edge", "n1")
    token = set_logged_request(None)  # a test before may have called what works for a request
    yield stream
    reset_logged_request(token)
    root.handlers[:] = handlers
    root.setLevel(level)
    ours.setLevel(level_of_ours)


def configure(written: io.StringIO, level: LogLevel = "info", form: LogFormat = "text") -> None:
    """Again, with other settings; pytest has its own standard error in each test."""
    with contextlib.redirect_stderr(written):
        configure_logging("edge", "n1", level, form)


def test_no_control_character_of_a_client_reaches_the_log(written: io.StringIO) -> None:
    logging.getLogger("a").info("request %s", HOSTILE, extra=fields(path=HOSTILE, status=404))
    line = written.getvalue().removesuffix("\n")
    assert line.splitlines() == [line]
    assert [character for character in line if not character.isprintable()] == []
    assert "ü" in line, "what is no control character stays readable"
    value = line.partition(" path=")[2].removesuffix(" status=404")
    assert json.loads(value) == HOSTILE, "nothing is lost"


def test_json_log_line_has_fixed_leading_keys(written: io.StringIO) -> None:
    configure(written, form="json")
    log = logging.getLogger("quorepo.a")
    log.warning("a member came", extra=fields(node="n4", count=3, digest=b"\1\2", text=HOSTILE))
    line = written.getvalue().removesuffix("\n")
    assert line.isprintable()
    told = json.loads(line)
    assert list(told)[:6] == ["time", "level", "message", "logger", "node", "process"]
    assert told["time"].endswith("Z")
    assert (told["level"], told["node"], told["about_node"]) == ("warning", "n1", "n4")
    assert (told["count"], told["digest"], told["text"]) == (3, "0102", HOSTILE)


@pytest.mark.parametrize(
    ("level", "ours", "theirs", "workers"),
    [
        ("debug", ["debug", "info", "warning", "error"], ["info", "warning", "error"], "debug"),
        ("info", ["info", "warning", "error"], ["info", "warning", "error"], "warning"),
        ("warning", ["warning", "error"], ["warning", "error"], "warning"),
        ("error", ["error"], ["error"], "error"),
    ],
)
def test_log_level_filters_out_lower_levels(
    written: io.StringIO, level: LogLevel, ours: list[str], theirs: list[str], workers: str
) -> None:
    """Libraries are heard from `info` on: below they may tell what a request holds."""
    configure(written, level)
    for name, expected in (("quorepo.rpc.a", ours), ("urllib3.a", theirs)):
        written.truncate(0)
        for number in (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR):
            logging.getLogger(name).log(number, "a")
        found = written.getvalue().replace("\0", "").splitlines()
        assert [line.partition("level=")[2].split()[0] for line in found] == expected
    assert level_of_workers() == workers


def test_log_line_carries_the_request_id_of_its_task(written: io.StringIO) -> None:
    log = logging.getLogger("quorepo.a")
    token = set_logged_request(LoggedRequest(bytes(range(16))))
    log.info("within")
    log.info("of another", extra=fields(request="another"))
    reset_logged_request(token)
    log.info("after")
    within, another, after = written.getvalue().splitlines()
    assert within.endswith(" request=00010203-0405-0607-0809-0a0b0c0d0e0f")
    assert another.endswith(" request=another")
    assert "request=" not in after


def test_worker_output_cannot_forge_a_log_line_of_its_parent(written: io.StringIO) -> None:
    log = logging.getLogger("quorepo.a")
    own = "time=2026-01-01T00:00:00.000Z level=error process=worker msg=change"
    log_child_line(log, "worker", own, pid=7)
    log_child_line(log, "worker", "memory allocation failed", pid=7)
    first, second = written.getvalue().splitlines()
    assert " level=error node=n1 process=edge logger=quorepo.a msg=worker pid=7 line=" in first
    assert json.loads(first.partition(" line=")[2]) == own
    assert " level=warning " in second


@pytest.mark.parametrize(("error", "is_bug"), [(cygrpc.ExecuteBatchError, False), (KeyError, True)])
async def test_caller_that_dies_mid_response_is_not_logged_as_a_bug(written, error, is_bug):
    async def answer(_request, _context):
        raise error  # a write raises the first one, if gRPC has not yet noticed the caller's end

    methods = {"Call": grpc.unary_unary_rpc_method_handler(answer)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary("/Test/Call")(b"")
        await wait_until(lambda: "/Test/Call" in written.getvalue())
        call.cancel()
    await server.stop(None)
    assert [word in written.getvalue() for word in ("Traceback", "level=error")] == [is_bug] * 2
