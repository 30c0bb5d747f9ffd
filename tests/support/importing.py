"""Imports from another git server, asked for through the API, and sources that misbehave."""

import threading
from http.server import BaseHTTPRequestHandler
from typing import Any

from quorepo.rpc.config.sections import ImportsSection
from quorepo.v1 import import_pb2, repository_pb2
from support.grpc_api import Api
from support.http_backend import Backend
from support.waiting import eventually

PB = import_pb2
STATES = PB.LongRunningOperation.State


def configure(api: Api, **changes: Any) -> None:
    """Other values for [imports]; the service reads them through the one section that it holds."""
    section = api.under_test.edge.config.imports
    for key, value in ImportsSection(**{**section.model_dump(), **changes}):
        object.__setattr__(section, key, value)


def begin(
    api: Api, path: str, url: str, request_id: str = "", authorization: str = "", **more: str
) -> Any:
    request = PB.ImportRepositoryRequest(
        path=path, url=url, request_id=request_id, authorization=authorization, **more
    )
    return api.call(api.imports.ImportRepository, request).operation


def end_of(api: Api, operation: Any) -> Any:
    """The operation when it is over."""

    def over() -> bool:
        nonlocal operation
        request = PB.WaitOperationRequest(name=operation.name, timeout_s=10)
        operation = api.call(api.imports.WaitOperation, request).operation
        return bool(operation.state != STATES.STATE_RUNNING)

    eventually(over, timeout_s=120, what="the import is over")
    return operation


def imported(api: Api, path: str, url: str, **arguments: str) -> Any:
    operation = end_of(api, begin(api, path, url, **arguments))
    assert operation.state == STATES.STATE_DONE, operation
    return operation


def failed(api: Api, path: str, url: str, **arguments: str) -> Any:
    """How it failed; and nothing was made."""
    operation = end_of(api, begin(api, path, url, **arguments))
    assert operation.state == STATES.STATE_FAILED, operation
    assert not exists(api, path)
    return operation


def change_line(caplog: Any, path: str) -> dict[str, Any]:
    """Waits for the fields of the path's first `change` line, which follows the import's end."""

    def logged() -> Any:
        lines = (one.fields for one in caplog.records if one.msg == "change")
        return next((line for line in lines if line["path"] == path), None)

    return eventually(logged, what="the import's log line")


def exists(api: Api, path: str) -> bool:
    request = repository_pb2.CheckRepositoryExistsRequest(path=path)
    return bool(api.call(api.repositories.CheckRepositoryExists, request).exists)


def hanging(source: Backend) -> tuple[threading.Event, threading.Event]:
    """The source says nothing more once it is asked for objects: (asked, let it go on)."""
    asked, proceed = threading.Event(), threading.Event()

    def wait(handler: BaseHTTPRequestHandler) -> bool:
        if handler.command == "POST":
            asked.set()
            proceed.wait(120)
        return False

    source.instead = wait
    return asked, proceed


def answer(handler: BaseHTTPRequestHandler, status: int, body: bytes = b"", **headers: str) -> None:
    handler.send_response(status)
    for name, value in headers.items():
        handler.send_header(name.replace("_", "-"), value)
    handler.send_header("Content-Length", str(len(body)))
    handler.end_headers()
    handler.wfile.write(body)
