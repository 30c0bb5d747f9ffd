"""The `OTEL_*` variables of a real node reach its edge, and a receiver cannot hold the node."""

import signal

import pytest
from support.otlp import TRACE_ID, TRACEPARENT, receiving
from support.waiting import PATIENCE_S, eventually


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_a_node_serves_and_stops_while_its_receiver_hangs(reused_cluster, work, path, protocol):
    cluster = reused_cluster
    with receiving(protocol) as receiver:
        cluster.kill("n1")
        cluster.restart("n1", **receiver.variables, OTEL_EXPORTER_OTLP_TIMEOUT="100000")
        cluster.wait_until_serving("n1")
        work.commit("first")
        header = f"http.extraHeader=traceparent: {TRACEPARENT}"
        work.git("-c", header, "push", cluster.url("n1", path), "main")
        assert receiver.request("push", path=path, outcome="applied").trace_id.hex() == TRACE_ID

        receiver.answers.clear()
        taken = len(receiver.exports)
        work.git("ls-remote", cluster.url("n1", path))
        eventually(lambda: len(receiver.exports) > taken, what="an export hangs")
        work.commit("second")
        work.git("push", cluster.url("n1", path), "main")
        node = cluster.process_of("n1")
        node.send_signal(signal.SIGTERM)
        assert node.wait(PATIENCE_S) == 0
    log = (cluster.directory.parent / "n1.restart.log").read_text()
    assert "killed" not in log
    assert "Traceback" not in log
