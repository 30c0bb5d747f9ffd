"""Imports that meet a limit, and sources that are no git server."""

import socket
from http.server import BaseHTTPRequestHandler

from support.grpc_api import Api
from support.http_backend import Backend
from support.importing import answer, begin, configure, end_of, failed, hanging
from support.waiting import eventually

from quorepo.v1 import import_pb2

PB = import_pb2
STATES = PB.LongRunningOperation.State


def test_import_that_exceeds_a_limit_fails_with_the_name_of_the_limit(
    api: Api, path: str, source: Backend
) -> None:
    url = source.url("app.git")
    configure(api, bytes_max=100_000)
    assert "imports.bytes_max" in failed(api, path, url).error_message
    configure(api, bytes_max=2**30)
    endless(source)
    configure(api, redirects_max=2)
    operation = failed(api, path, url)
    assert operation.error_reason == "LIMIT_EXCEEDED"
    assert "imports.redirects_max" in operation.error_message
    _asked, proceed = hanging(source)
    try:
        configure(api, idle_timeout_s=0.5)
        operation = failed(api, path, url)
        assert operation.error_reason == "SOURCE_FAILED"
        assert "imports.idle_timeout_s" in operation.error_message
        configure(api, idle_timeout_s=60, timeout_s=2)
        assert "imports.timeout_s" in failed(api, path, url).error_message
    finally:
        proceed.set()


def endless(source: Backend) -> None:
    def redirect(handler: BaseHTTPRequestHandler) -> bool:
        answer(handler, 302, Location=handler.path)
        return True

    source.instead = redirect


def test_import_beyond_the_concurrency_limit_is_refused(
    api: Api, path: str, source: Backend
) -> None:
    configure(api, concurrent_max=1)
    asked, proceed = hanging(source)
    try:
        operation = begin(api, path, source.url("app.git"))
        assert asked.wait(60)
        refused = api.refused(
            api.imports.ImportRepository,
            PB.ImportRepositoryRequest(path=f"{path}-2", url=source.url("app.git")),
        )
        assert refused.code == "UNAVAILABLE"
        assert "imports.concurrent_max" in refused.text
    finally:
        proceed.set()
    assert end_of(api, operation).state == STATES.STATE_DONE


def test_drained_node_refuses_new_imports(api: Api, path: str, source: Backend) -> None:
    slots = api.under_test.edge.pools.push_slots
    api.under_test.core.draining = True
    try:
        eventually(lambda: slots.drained, timeout_s=60, what="the edge knows")
        request = PB.ImportRepositoryRequest(path=path, url=source.url("app.git"))
        error = api.refused(api.imports.ImportRepository, request)
        assert error.code == "UNAVAILABLE"
        assert "drained" in error.text
        assert source.seen == []
    finally:
        api.under_test.core.draining = False
        eventually(lambda: not slots.drained, timeout_s=60, what="the edge knows")


def test_endless_ref_advertisement_hits_the_memory_limit(
    api: Api, path: str, source: Backend
) -> None:
    """Half a gigabyte of refs before any pack."""
    configure(api, memory_bytes_max=96 * 2**20, timeout_s=300)
    line = b"%040d refs/heads/%0900d\n"

    def many(handler: BaseHTTPRequestHandler) -> bool:
        handler.send_response(200)
        handler.send_header("Content-Type", "application/x-git-upload-pack-advertisement")
        handler.send_header("Connection", "close")
        handler.end_headers()
        try:
            handler.wfile.write(b"001e# service=git-upload-pack\n0000")
            for block in range(1000):
                rows = [line % (n + 1, block * 1000 + n) for n in range(1000)]
                handler.wfile.write(b"".join(b"%04x" % (len(r) + 4) + r for r in rows))
        except ConnectionError:
            handler.close_connection = True
        return True

    source.instead = many
    operation = failed(api, path, source.url("app.git"))
    assert operation.error_reason == "LIMIT_EXCEEDED"
    assert "imports.memory_bytes_max" in operation.error_message


def test_import_from_a_non_git_server_fails_as_source_failed(
    api: Api, path: str, source: Backend
) -> None:
    kinds = {"Content_Type": "application/x-git-upload-pack-advertisement"}
    answers: list[tuple[int, bytes, dict[str, str]]] = [
        (200, b"<html>", {"Content_Type": "text/html"}),
        (404, b"", {}),
        (500, b"", {}),
        (200, b"", kinds),
        (200, b"zzzz", kinds),
        (200, b"001e# service=git-upload-pack\n0000", kinds),
        (200, b"001e# service=git-upload-pack\n0000000eversion 2\n0000", kinds),
        (200, b"ffff" + b"x" * 100, kinds),
    ]
    for status, body, headers in answers:

        def instead(
            handler: BaseHTTPRequestHandler,
            status: int = status,
            body: bytes = body,
            headers: dict[str, str] = headers,
        ) -> bool:
            answer(handler, status, body, **headers)
            return True

        source.instead = instead
        operation = failed(api, path, source.url("app.git"))
        assert operation.error_reason == "SOURCE_FAILED", (body, operation)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        nobody = failed(api, path, f"http://127.0.0.1:{deaf.getsockname()[1]}/app.git")
    assert nobody.error_reason == "SOURCE_FAILED"
    assert "127.0.0.1 can't be reached: Connection refused" in nobody.error_message
    assert "nothing was made" in nobody.error_message


def test_unauthenticated_import_is_refused(api: Api, path: str) -> None:
    request = PB.ImportRepositoryRequest(path=path, url="https://h/a")
    assert api.refused(api.imports.ImportRepository, request, token=None).code == "UNAUTHENTICATED"
