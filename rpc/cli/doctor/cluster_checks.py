"""What this node says of the whole cluster: the judgement of `quorepo cluster health`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import grpc

from quorepo.rpc.cli.doctor.findings import Finding, Machine, Severity
from quorepo.rpc.edge.health.judgement import judge
from quorepo.rpc.node.healthcheck import own_channel
from quorepo.v1 import cluster_pb2, cluster_pb2_grpc

_VERDICTS: dict[str, Severity] = {"healthy": "ok", "degraded": "warning", "unavailable": "error"}
_SEVERITIES: dict[str, Severity] = {"critical": "error", "warning": "warning", "info": "info"}


def check_cluster(machine: Machine) -> Iterator[Finding]:
    """Asks the node on this machine, which asks the others."""
    if not machine.running or not machine.token:
        why = "no access token to ask the node with" if machine.running else "the node is stopped"
        yield Finding(14, "skipped", why, "quorepo cluster health, with any node that runs")
        return
    try:
        with own_channel(machine.config) as channel:
            status = cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus(
                cluster_pb2.GetStatusRequest(),
                timeout=2 * machine.timeout_s,  # it waits for the others
                metadata=(("authorization", f"Bearer {machine.token}"),),
            )
    except grpc.RpcError as error:
        call: Any = error
        yield Finding(
            14,
            "error",
            f"the node cannot be asked at {machine.config.listen.grpc}: {call.code().name.lower()}",
            "look at its log; is the token known there?",
        )
        return
    judgement = judge(status)
    yield Finding(
        14,
        _VERDICTS[judgement.verdict],
        f"{judgement.verdict}; served now: {judgement.served}",
        "" if judgement.verdict == "healthy" else "see below",
    )
    for problem in judgement.problems:
        yield Finding(14, _SEVERITIES[problem.severity], problem.what, problem.next_step)
