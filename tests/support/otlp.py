"""A receiver of OpenTelemetry's traces on loopback, by either protocol."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from typing import Any

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

from support.mock_server import MockServer
from support.waiting import eventually

TRACE_ID, CALLER_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE_ID}-{CALLER_ID}-01"


def attributes(owner: Any) -> dict[str, Any]:
    """Of a span or a resource."""
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in owner.attributes}


class Receiver:
    """`variables` lead a node here. While `answers` is clear, the receiver hangs."""

    def __init__(self) -> None:
        self.variables: dict[str, str] = {}
        self.exports: list[Any] = []
        self.headers: dict[str, str] = {}
        self.answers = threading.Event()
        self.answers.set()

    def take(self, export: Any, headers: Any) -> None:
        self.headers = {name.lower(): value for name, value in headers}
        self.exports.append(export)
        self.answers.wait()

    def Export(self, request: Any, context: Any) -> Any:
        self.take(request, context.invocation_metadata())
        return trace_service_pb2.ExportTraceServiceResponse()

    def spans(self) -> list[Any]:
        resources = [one for export in list(self.exports) for one in export.resource_spans]
        return [span for one in resources for scope in one.scope_spans for span in scope.spans]

    def request(self, name: str, **values: str) -> Any:
        """Waits for the span of a request that has these attributes `quorepo.*`."""
        wanted = {f"quorepo.{key}": value for key, value in values.items()}.items()
        return eventually(
            lambda: [s for s in self.spans() if s.name == name and wanted <= attributes(s).items()],
            what=f"a span {name} with {values}",
        )[-1]


@contextlib.contextmanager
def receiving(protocol: str = "http/protobuf") -> Iterator[Receiver]:
    receiver = Receiver()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            body = self.rfile.read(int(self.headers["Content-Length"]))
            export = trace_service_pb2.ExportTraceServiceRequest.FromString(body)
            receiver.take(export, self.headers.items())
            with contextlib.suppress(ConnectionError):  # the node has stopped
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")

    with contextlib.ExitStack() as stack:
        if protocol == "grpc":
            server = grpc.server(stack.enter_context(ThreadPoolExecutor(2)))
            trace_service_pb2_grpc.add_TraceServiceServicer_to_server(receiver, server)
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            stack.callback(lambda: server.stop(0).wait())
        else:
            http = stack.enter_context(MockServer(("127.0.0.1", 0), Handler))
            port = http.server_port
            threading.Thread(target=http.serve_forever, args=(0.01,)).start()
            stack.callback(http.shutdown)
        stack.callback(receiver.answers.set)
        receiver.variables = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
            "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
            "OTEL_BSP_SCHEDULE_DELAY": "20",
        }
        yield receiver
