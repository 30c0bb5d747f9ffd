"""A node sends its requests as OpenTelemetry's traces, if the standard variables ask for that."""

import contextlib
import logging
import os
import socket
import subprocess
import sys

import pytest
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.request.phases import Phases, RequestSummary
from quorepo.rpc.edge.request.traces import open_traces
from quorepo.v1 import repository_pb2

pytest.importorskip("opentelemetry.sdk", reason="the extra otel is not installed")

from support.otlp import CALLER_ID, TRACE_ID, TRACEPARENT, attributes, receiving

KEY = "the-key-of-the-receiver"
ENDED = RequestSummary("fetch", "alice", "http", "127.0.0.1", "team/\udcff", "", "ok", "")


@contextlib.contextmanager
def variables(**values):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in values.items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="module")
def receiver():
    with receiving() as receiver:
        yield receiver


@pytest.fixture(scope="module")
def api(tmp_path_factory, receiver):
    with contextlib.ExitStack() as stack:
        with variables(**receiver.variables):
            folder = tmp_path_factory.mktemp("node") / "data"
            api = stack.enter_context(serving_api(folder, log={"slow_s": 0}))
        yield api


def test_a_push_continues_the_trace_of_its_caller(api, receiver, work, path, caplog):
    caplog.set_level(logging.INFO)
    work.commit("first")
    header = f"http.extraHeader=traceparent: {TRACEPARENT}"
    url = api.under_test.url(path).removesuffix(".git") + ".git"
    work.git("-c", header, "push", "-o", "key=a-secret", url, "main")
    push = receiver.request("push", path=path, outcome="applied")
    receiver.request("push", path=path, outcome="ok")  # git's request for the refs applies nothing
    assert (push.trace_id.hex(), push.parent_span_id.hex()) == (TRACE_ID, CALLER_ID)
    assert (push.kind, push.status.code) == (push.SPAN_KIND_SERVER, 0)
    phases = [span for span in receiver.spans() if span.parent_span_id == push.span_id]
    assert {"login", "confirm", "receive", "verify", "commit"} <= {span.name for span in phases}
    moments = [ns for s in phases for ns in (s.start_time_unix_nano, s.end_time_unix_nano)]
    moments = [push.start_time_unix_nano, *moments, push.end_time_unix_nano]
    assert moments == sorted(moments)
    [line] = eventually(lambda: [r.fields for r in caplog.records if r.msg == "change"])
    assert (line["trace"], line["request"]) == (TRACE_ID, attributes(push)["quorepo.request"])
    assert attributes(push)["user.name"] == "admin"
    resource = attributes(receiver.exports[-1].resource_spans[0].resource)
    assert (resource["service.name"], resource["service.instance.id"]) == ("quorepo", "n1")
    for secret in (TOKEN, "a-secret"):
        assert secret not in str(receiver.exports)


@pytest.mark.parametrize("traceparent", [TRACEPARENT, "00-xyz", f"00-{'0' * 32}-{CALLER_ID}-01"])
def test_a_call_continues_a_trace_unless_its_traceparent_is_malformed(
    api, receiver, path, traceparent
):
    metadata = (("authorization", f"Bearer {TOKEN}"), ("traceparent", traceparent))
    request = repository_pb2.CreateRepositoryRequest(path=path)
    api.repositories.CreateRepository(request, metadata=metadata, timeout=PATIENCE_S)
    span = receiver.request("CreateRepository", path=path, via="grpc", outcome="applied")
    assert span.parent_span_id.hex() == (CALLER_ID if traceparent == TRACEPARENT else "")


def test_span_status_is_error_for_a_cluster_fault_but_not_for_a_refusal(api, receiver, work, path):
    server = api.under_test
    work.git("ls-remote", server.url(path), check=False)
    assert receiver.request("fetch", path=path, outcome="refused").status.code == 0
    server.core.has_leader = False
    try:
        work.git("ls-remote", server.url(path), check=False)
    finally:
        server.core.has_leader = True
    status = receiver.request("fetch", path=path, outcome="failed").status
    assert (status.code, status.message) == (status.STATUS_CODE_ERROR, "UNAVAILABLE")


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
async def test_standard_otel_variables_apply_and_shutdown_flushes_pending_spans(
    protocol, monkeypatch
):
    monkeypatch.setattr("quorepo.rpc.edge.request.otlp._LAST_EXPORT_S", PATIENCE_S)
    with receiving(protocol) as receiver:
        chosen = {
            "OTEL_BSP_SCHEDULE_DELAY": "600000",
            "OTEL_EXPORTER_OTLP_HEADERS": f"x-key={KEY}",
            "OTEL_RESOURCE_ATTRIBUTES": "site=north",
            "OTEL_SERVICE_NAME": "git",
            "OTEL_TRACES_SAMPLER": "parentbased_always_off",
        }
        with variables(**receiver.variables | chosen):
            traces = open_traces("n1", lambda: None)
        continued = Phases()
        continued.traceparent = TRACEPARENT
        assert (traces.add(ENDED, Phases()), traces.add(ENDED, continued)) == ("", TRACE_ID)
        await traces.close()
    assert [attributes(span)["quorepo.path"] for span in receiver.spans()] == ["team/\\udcff"]
    assert receiver.headers["x-key"] == KEY
    resource = attributes(receiver.exports[0].resource_spans[0].resource)
    assert (resource["service.name"], resource["site"]) == ("git", "north")


async def test_dead_collector_and_bad_header_log_one_warning_without_the_secret(caplog):
    problems = []
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with variables(
            OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{closed.getsockname()[1]}",
            OTEL_EXPORTER_OTLP_HEADERS=f"Authorization: Bearer {KEY}",
            OTEL_EXPORTER_OTLP_TIMEOUT="0.01",
            OTEL_BSP_MAX_EXPORT_BATCH_SIZE="1",
        ):
            traces = open_traces("n1", lambda: problems.append(1))
        for _ in range(5):
            traces.add(ENDED, Phases())
        eventually(lambda: len(problems) > 5, what="every export fails")
        await traces.close()
    [record] = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert record.message == "problem with traces"
    assert "Header format invalid" in record.fields["why"]
    assert KEY not in record.fields["why"]


@pytest.mark.parametrize(
    ("chosen", "why"),
    [
        ({"OTEL_SDK_DISABLED": "TRUE"}, ""),
        ({"OTEL_TRACES_EXPORTER": "none"}, ""),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "", "OTEL_SERVICE_NAME": "git"}, ""),
        ({"OTEL_TRACES_EXPORTER": "zipkin"}, "OTEL_TRACES_EXPORTER must be otlp or none"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "http/json"}, "must be http/protobuf or grpc"),
        ({"OTEL_BSP_MAX_QUEUE_SIZE": "-1"}, "refuses the OTEL_* variables"),
    ],
)
def test_disabling_or_invalid_otel_variables_turn_tracing_off(receiver, caplog, chosen, why):
    with variables(**receiver.variables | chosen):
        assert open_traces("n1", lambda: None) is None
    assert [why in record.fields["why"] for record in caplog.records] == [True] * bool(why)


def test_otel_extra_is_needed_only_with_tracing_on_and_a_warning_names_it(receiver):
    program = """if True:
        import os, sys
        sys.modules["opentelemetry"] = None
        import quorepo.rpc.node.edge_wiring
        from quorepo.rpc.edge.wiring.access import open_traces
        from quorepo.storage.processes.logs import configure_logging
        configure_logging("edge")
        assert open_traces("n1", print) is None
        os.environ["OTEL_SDK_DISABLED"] = "false"
        assert open_traces("n1", print) is None
    """
    environment = os.environ | receiver.variables | {"OTEL_SDK_DISABLED": "true"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True
    )
    [line] = done.stderr.splitlines()
    assert "level=warning" in line
    assert "install the extra: quorepo[otel]" in line
