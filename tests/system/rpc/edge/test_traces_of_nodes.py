"""The `OTEL_*` variables of a real node reach its edge, and a receiver cannot hold the node."""

import pytest
from support.demo import Demo
from support.otlp import TRACE_ID, TRACEPARENT, receiving
from support.waiting import eventually

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    "protocol", ["grpc", pytest.param("http/protobuf", marks=pytest.mark.slow)]
)
def test_node_serves_and_stops_while_the_trace_collector_hangs(
    tmp_path, work, monkeypatch, protocol
):
    with receiving(protocol) as receiver:
        for name, value in (receiver.variables | {"OTEL_EXPORTER_OTLP_TIMEOUT": "100000"}).items():
            monkeypatch.setenv(name, value)
        with Demo(tmp_path / "demo", nodes=1) as demo:
            url = demo.url("n1", "app")
            work.commit("first")
            work.git("-c", f"http.extraHeader=traceparent: {TRACEPARENT}", "push", url, "main")
            assert (
                receiver.request("push", path="app", outcome="applied").trace_id.hex() == TRACE_ID
            )

            receiver.answers.clear()
            taken = len(receiver.exports)
            work.git("ls-remote", url)
            eventually(lambda: len(receiver.exports) > taken, what="an export hangs")
            work.commit("second")
            work.git("push", url, "main")
    log = "".join(file.read_text() for file in demo.directory.rglob("n*.log"))
    assert "edge is stopping" in log
    assert "did not exit in time" not in log
    assert "Traceback" not in log
