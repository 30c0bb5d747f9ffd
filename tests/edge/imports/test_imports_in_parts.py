"""Imports of more refs than one log entry takes: done when all is there, and any node says so."""

import errno
import socket
import ssl
from collections.abc import Iterator

import pytest
import urllib3
from support.git import WorkTree, refs_of
from support.grpc_api import Api, serving_api
from support.http_backend import Backend, bare_clone
from support.importing import PB, answer, change_line, failed, imported

from quorepo.rpc.features.imports.fetching import error_of
from quorepo.rpc.features.imports.source_common import failure_of
from quorepo.rpc.features.imports.source_messages import FailureReport
from quorepo.rpc.request_ids import new_request_uuid


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("node") / "data"
    allowed = {"allow_http": True, "allow_private": True}
    with serving_api(folder, imports=allowed, limits={"refs_per_transaction_max": 2}) as api:
        yield api


@pytest.fixture
def url(source: Backend, history: WorkTree) -> str:
    """Of a source with two branches and five tags."""
    served = source.root / "many.git"
    bare_clone(history.path, served)
    for number in range(4):
        history.git("push", "--quiet", str(served), f"HEAD:refs/tags/more{number}")
    return source.url("many.git")


def test_import_copies_all_refs_and_is_still_reported_done_after_a_restart(
    api: Api, path: str, url: str
) -> None:
    request_id = str(new_request_uuid())
    done = imported(api, path, url, request_id=request_id)
    theirs = refs_of(url)
    del theirs["refs/pull/1/head"]  # neither a branch nor a tag
    assert refs_of(api.under_test.url(path)) == theirs
    # Another node, or this one after a start, knows it from the log alone.
    elsewhere = done.name.replace(done.name.split("/")[1], "00000000")
    told = api.call(api.imports.GetOperation, PB.GetOperationRequest(name=elsewhere)).operation
    assert (told.state, told.path, told.revision) == (done.state, path, done.revision)


def test_import_that_fails_halfway_is_reported_as_failed_and_can_be_retried(
    api: Api, path: str, url: str
) -> None:
    request_id, core = str(new_request_uuid()), api.under_test.core
    core.transactions_lost = 1
    assert failed(api, path, url, request_id=request_id).error_reason == "UNAVAILABLE"
    assert imported(api, path, url, request_id=request_id).path == path


def test_import_that_fails_while_writing_refs_in_parts_logs_the_refs_of_all_parts(
    api, path, url, caplog
):
    caplog.set_level("INFO", "quorepo.rpc.record")
    api.under_test.core.transactions_lost = 1
    failed(api, path, url)

    logged = {ref["name"] for ref in change_line(caplog, path)["refs"]}
    assert logged == refs_of(url).keys() - {"HEAD", "refs/pull/1/head", "refs/tags/v1^{}"}


@pytest.mark.parametrize(("status", "outcome"), [(503, "not_applied"), (404, "refused")])
def test_the_log_line_says_whether_a_retry_may_succeed(api, path, source, caplog, status, outcome):
    caplog.set_level("INFO", "quorepo.rpc.record")
    source.instead = lambda handler: not answer(handler, status, Retry_After="0")
    failed(api, path, source.url("app.git"))

    assert change_line(caplog, path)["outcome"] == outcome


def test_refused_connection_is_reported_as_retryable(api, path, caplog):
    caplog.set_level("INFO", "quorepo.rpc.record")
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        operation = failed(api, path, f"http://127.0.0.1:{deaf.getsockname()[1]}/app.git")

    assert "check the url, or try again later" in operation.error_message
    assert change_line(caplog, path)["outcome"] == "not_applied"


@pytest.mark.parametrize(
    ("cause", "is_transient"),
    [
        (urllib3.exceptions.ReadTimeoutError(None, "", "timed out"), True),
        (TimeoutError("timed out"), True),
        (ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"), True),
        (socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"), True),
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), False),
        (ssl.SSLError(1, "wrong version number"), False),
    ],
)
def test_network_failures_are_classified_as_transient_or_permanent(cause, is_transient):
    failure = failure_of(cause, "forge", 1)
    assert error_of(FailureReport(kind=failure.kind, message="")).is_transient == is_transient
