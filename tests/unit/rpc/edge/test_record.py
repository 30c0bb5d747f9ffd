"""What the record of changes concludes, and that its line holds whatever clients call things."""

import asyncio
import io
import json
import logging
import re
import sys
import weakref
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.refused_logins import ADDRESSES_MAX, LINES_MAX, RefusedLogins
from quorepo.rpc.edge.request.record import REFS_MAX, Change, RefChange, current_change
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import (
    AppliedBefore,
    InvalidArgument,
    OutcomeUnknown,
    QuorepoError,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.processes.logs import LogFormat, configure_logging

OLD, NEW = b"\1" * 20, b"\2" * 20
PAIR = re.compile(r' (\w+)=("(?:[^"\\]|\\.)*"|[^\s"]+)')
# One ref in text: its name, quoted where it has to be, and two ids.
REF = re.compile(r'("(?:[^"\\]|\\.)*"|[^\s"]+) ([0-9a-f]*|\?)\.\.([0-9a-f]*|\?)( refused)?(?:, |$)')
ANY_TEXT = st.text(st.characters(codec=None), max_size=40)


@pytest.fixture
def quiet() -> Iterator[None]:
    """The logging of the tests comes back."""
    root, ours = logging.getLogger(), logging.getLogger("quorepo")
    before = root.handlers[:], root.level, ours.level
    flags = {name: getattr(logging, name) for name in ("logThreads", "logProcesses", "_srcfile")}
    yield
    root.handlers[:] = before[0]
    root.setLevel(before[1])
    ours.setLevel(before[2])
    for name, value in flags.items():
        setattr(logging, name, value)


def written(change: Change, form: LogFormat) -> str:
    """The lines of a change that has ended, as a node writes them."""
    stream, former = io.StringIO(), sys.stderr
    sys.stderr = stream
    try:
        configure_logging("edge", "n1", "info", form)
        change.end()
    finally:
        sys.stderr = former
    return stream.getvalue()


def parsed(line: str) -> dict[str, str]:
    """A line of text, as a reader takes it apart."""
    pairs = PAIR.findall(f" {line}")
    assert "".join(f" {key}={value}" for key, value in pairs) == f" {line}", "nothing is left over"
    assert len({key for key, _ in pairs}) == len(pairs)
    return {key: json.loads(v) if v.startswith('"') else v for key, v in pairs}


def change_of(user: str, path: str, name: bytes, request: str) -> Change:
    change = Change("push", "http", "127.0.0.1", user)
    change.identity, change.path = Identity(user, "write"), path
    change.details["request"] = request
    change.asked([RefChange(name, NEW, OLD), RefChange(b"refs/heads/b", None, OLD)])
    change.settle("refused", "INVALID_ARGUMENT", f"path {path!r} {request}")
    return change


@pytest.mark.usefixtures("quiet")
@given(ANY_TEXT, ANY_TEXT, st.binary(max_size=40), ANY_TEXT)
def test_any_text_is_logged_intact_on_one_printable_line(
    user: str, path: str, name: bytes, request: str
) -> None:
    text = written(change_of(user, path, name, request), "text")
    line = written(change_of(user, path, name, request), "json")
    for one in (text, line):
        assert one.endswith("\n")
        assert one[:-1].isprintable(), "no control character, and no end of a line but the last"
    told, fields = json.loads(line), parsed(text[:-1])
    assert told["message"] == fields["msg"] == "change"
    assert told["user"] == fields["user"] == user
    assert told["path"] == fields["path"] == path
    assert told["request"] == fields["request"] == request
    shown = name.decode("utf-8", "backslashreplace")
    assert [one["name"] for one in told["refs"]] == [shown, "refs/heads/b"]
    refs = REF.findall(fields["refs"])
    assert len(refs) == 2
    quoted = refs[0][0]
    assert (re.sub(r"\\(.)", r"\1", quoted[1:-1]) if quoted[0] == '"' else quoted) == shown
    assert refs[0][1:3] == (OLD.hex(), NEW.hex())
    assert refs[1][1:3] == (OLD.hex(), "")


def ended(change: Change) -> dict[str, Any]:
    return json.loads(written(change, "json") or "{}")  # type: ignore[no-any-return]


@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (InvalidArgument("no"), "refused"),
        (Unavailable("later"), "not_applied"),
        (OutcomeUnknown("who knows"), "unknown"),
        (AppliedBefore("it was"), "applied"),
        (QuorepoError("a bug"), "unknown"),
        (ValueError("a bug"), "unknown"),
        (asyncio.CancelledError(), "not_applied"),
        (ConnectionResetError(), "not_applied"),
    ],
)
def test_each_error_maps_to_its_logged_outcome(error: BaseException, outcome: str) -> None:
    change = Change("push", "http", "127.0.0.1")
    change.failed(error)
    assert ended(change)["outcome"] == outcome


@pytest.mark.usefixtures("quiet")
def test_cancel_after_the_proposal_is_logged_as_an_unknown_outcome() -> None:
    change = Change("DeleteRepository", "grpc", "127.0.0.1")
    change.is_proposed = True
    change.failed(asyncio.CancelledError())
    assert ended(change)["outcome"] == "unknown"


@pytest.mark.usefixtures("quiet")
def test_credential_is_never_logged() -> None:
    change = Change("push", "http", "127.0.0.1")
    change.failed(Unauthenticated("authorization scheme 'my-secret' is not supported"))
    assert written(change, "text") == "", "a refused login has its own line"
    assert "my-secret" not in str(change.line())


@pytest.mark.usefixtures("quiet")
def test_logged_refs_are_capped_and_the_rest_counted() -> None:
    change = Change("push", "http", "127.0.0.1")
    changes = [RefChange(b"refs/x/%d" % n, NEW, None) for n in range(REFS_MAX + 5)]
    change.decided(changes, {3: "funny refname"})
    told = ended(change)
    assert len(told["refs"]) == REFS_MAX
    assert (told["refs_more"], told["refs_refused"]) == (5, 1)
    assert (told["outcome"], told["why"]) == ("partial", "funny refname")
    assert [n for n, one in enumerate(told["refs"]) if "refused" in one] == [3]


@pytest.mark.usefixtures("quiet")
def test_stale_ref_is_logged_with_its_actual_old_value() -> None:
    change = Change("UpdateRefs", "grpc", "127.0.0.1")
    stale = log_pb2.RefResult(status=log_pb2.REF_STATUS_STALE, actual_old_oid=NEW)
    change.transacted([RefChange(b"refs/x", OLD, OLD)], [stale], None)
    told = ended(change)
    assert (told["outcome"], told["refs"][0]["old"]) == ("refused", NEW.hex())


@pytest.mark.usefixtures("quiet")
async def test_work_that_outlives_its_client_is_logged_with_its_final_outcome() -> None:
    proceed = asyncio.Event()

    async def work() -> None:
        await proceed.wait()

    change = Change("push", "http", "127.0.0.1")
    task = asyncio.create_task(work())

    async def serve() -> None:
        with change:
            assert current_change() is change
            change.follow(task)
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await serve()
    assert current_change() is None
    proceed.set()
    await task
    line = change.line()
    assert (line["outcome"], line["abandoned"]) == ("applied", True)


def test_finished_request_log_record_drops_its_references_to_the_request_and_refs() -> None:
    """A finished import's task keeps its record for as long as the node lists the import."""

    class Many(list):
        """Unlike a list, it can have a weak reference."""

    change = Change("ImportRepository", "grpc", "127.0.0.1")
    parts = [Many() for _ in range(6)]
    change.request, change.names = parts[:2]
    change.asked([], parts[2])
    change.transacted(*parts[3:])
    alive = weakref.WeakValueDictionary(enumerate(parts))
    del parts

    change.hold()
    change.end()
    assert len(alive) == 6
    change.end()
    assert not alive


async def test_refused_login_logs_are_rate_limited_per_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "quorepo.rpc.edge.access.refused_logins")
    logins = RefusedLogins(window_s=0.01)
    for number in range(100):
        logins.report("http", "10.0.0.1")
        logins.report("ssh", f"2001:db8::{number:x}")  # one customer's
    logins.report("http", "10.0.0.2")
    told = [record.__dict__["fields"]["client"] for record in caplog.records]
    assert len(told) == 2 * LINES_MAX + 1
    while len(caplog.records) < len(told) + 2:
        await asyncio.sleep(0.001)
    left_out = {
        record.__dict__["fields"]["client"]: record.__dict__["fields"]["left_out"]
        for record in caplog.records[len(told) :]
    }
    assert left_out == {"10.0.0.1": 100 - LINES_MAX, "2001:db8::/64": 100 - LINES_MAX}


async def test_refused_login_logs_are_capped_across_many_addresses(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "quorepo.rpc.edge.access.refused_logins")
    logins = RefusedLogins(window_s=60)
    for number in range(5 * ADDRESSES_MAX):
        logins.report("http", f"10.0.{number // 256}.{number % 256}")
    assert len(caplog.records) == ADDRESSES_MAX + LINES_MAX
