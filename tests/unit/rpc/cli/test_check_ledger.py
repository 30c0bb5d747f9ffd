"""What `cluster check` concludes from the nodes' addresses and answers."""

from types import SimpleNamespace

import pytest

from quorepo.rpc.cli.cluster.check import protocol
from quorepo.rpc.cli.cluster.check.ledger import Branch, Outage, RequestStats, StaleReads
from quorepo.rpc.cli.cluster.check.listeners import Listener, choose_listeners
from quorepo.rpc.cli.cluster.check.report import make_report, print_report
from quorepo.rpc.cli.cluster.check.workload import Workload
from quorepo.storage.git.protocol.pktline import FLUSH, encode


def test_read_missing_a_push_counts_as_stale_only_once_the_push_is_known_to_be_stored():
    branch, reads = Branch("b", b"0" * 40), StaleReads()
    branch.append(b"1" * 40)
    branch.acknowledge(1)
    reads.record({branch: branch.floor}, {branch: 0})
    assert (reads.count(), branch.acknowledged_after(0)) == (0, 1)
    tip = branch.observe({branch.ref: b"1" * 40})
    assert (reads.count(), branch.acknowledged_after(tip)) == (1, 0)
    assert branch.acknowledged_after(branch.observe({})) == 1
    with pytest.raises(protocol.WrongData):
        branch.observe({branch.ref: b"2" * 40})


def test_outage_is_counted_only_while_requests_to_all_endpoints_are_waiting():
    dead, other = (
        RequestStats(waiting_since_s=0, is_failing=True),
        RequestStats(waiting_since_s=59.9),
    )
    outage = Outage([dead, other])
    outage.update(60)
    assert outage.longest_s == 0
    other.waiting_since_s = 61
    outage.update(64)
    assert (outage.longest_s, outage.is_ongoing()) == (3, False)


def test_cluster_check_tests_a_load_balancer_url_once_and_skips_a_plain_http_url():
    urls = {"a": "https://lb.invalid", "b": "https://lb.invalid", "c": "http://c.invalid"}
    nodes = [
        SimpleNamespace(name=name, http_url=url, member="voter", draining=False)
        for name, url in urls.items()
    ]
    listeners, skipped = choose_listeners(nodes, {"grpc": "no", "ssh": "no"}, has_tls=True)
    assert listeners == [Listener(None, "http", urls["a"])]
    assert "a, b individually" in skipped[0]
    assert "expose the token" in skipped[1]


def test_a_valid_pack_must_contain_the_wanted_commit():
    oid, request = protocol.make_push(b"refs/heads/b", b"1" * 40, 10)
    answer = encode(b"\1" + request[request.index(b"PACK") :]) + FLUSH
    protocol.check_pack(answer, {oid})
    with pytest.raises(protocol.WrongData):
        protocol.check_pack(answer, {oid, b"1" * 40})


@pytest.mark.parametrize("answer", [b"", b"<html>Log in</html>", encode(b"# service\n") + FLUSH])
def test_response_without_refs_raises_request_failed(answer):
    with pytest.raises(protocol.RequestFailed):
        protocol.parse_refs(answer)


def report_of_outage(places, limit_s, *, fails=True):
    """Returns the report of a run in which these places took no push for 40 s, and recovered."""
    listeners = [Listener(node, "http", node or "lb") for node in ("n1", "n2", None)]
    run = Workload(None, listeners, {}, b"0" * 40, duration_s=60, timeout_s=15)
    stalled = [one.pushes for one in run.probes if one.listener.address in places]
    for pushes in stalled:
        pushes.waiting_since_s = 0
        if fails:
            pushes.fail("refused")
    for outage in (run.outage, *run.outages.values()):
        outage.update(40)
    for pushes in stalled:
        pushes.succeed(1)
    return make_report(run, {}, limit_s, is_interrupted=False)


@pytest.mark.parametrize(
    ("places", "limit_s", "blamed"),
    [
        (["n1"], 30, []),
        (["lb"], 30, ["lb"]),
        (["lb"], 40, []),
        (["n1", "n2", "lb"], 30, ["cluster", "lb"]),
    ],
)
def test_long_outage_fails_the_check_unless_it_affects_only_one_node(places, limit_s, blamed):
    report = report_of_outage(places, limit_s)
    assert [one.partition(":")[0] for one in report["problems"]] == blamed
    assert report["verdict"] == ("failed" if blamed else "passed")


@pytest.mark.parametrize(
    ("fails", "remark"), [(True, ""), (False, " (longest wait; no push failed)")]
)
def test_check_report_labels_an_outage_as_longest_wait_if_no_push_failed(capsys, fails, remark):
    print_report(report_of_outage(["n1"], 30, fails=fails) | {"skipped": []})
    assert f"longest outage: cluster 0 s, n1 40 s{remark}, n2 0 s" in capsys.readouterr().out
