"""The health problems of the nodes' advertised URLs."""

import dataclasses
import enum
import re
from collections.abc import Iterator, Sequence

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.problem import Problem
from quorepo.rpc.edge.health.services import service_of
from quorepo.v1 import cluster_pb2


class UrlState(enum.StrEnum):
    """Whether a node's advertised HTTP URL answers the node's own probes
    (`NodeStatus.url_state`).
    """

    UNKNOWN = ""
    UP = "up"
    DOWN = "down"
    UNCONFIRMED = "unconfirmed"  # it has never answered this node


def nodes_with_url_down(members: Sequence[cluster_pb2.NodeStatus]) -> set[str]:
    """Returns the nodes that accept pushes, but whose advertised HTTP URL has stopped responding.

    A balancer rightly drops a node that is drained or not ready. And a shared URL works if any of
    its nodes reaches it.
    """
    working = {
        node.http_url for node in members if node.reachable and node.url_state == UrlState.UP
    }
    down = (node for node in members if node.url_state == UrlState.DOWN)
    return {node.name for node in down if node.http_url not in working and service_of(node).pushes}


def url_problems(members: Sequence[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    """Yields a health problem for each advertised HTTP URL that fails its probe, with one problem
    for all nodes that report the same failure.
    """
    down = nodes_with_url_down(members)
    alike: dict[Problem, list[str]] = {}
    for node in members:
        if node.reachable and node.url_failure:
            problem = url_problem(node.http_url, node.url_failure, is_down=node.name in down)
            alike.setdefault(problem, []).append(node.name)
    for problem, names in alike.items():
        yield dataclasses.replace(problem, what=f"{', '.join(names)}: {problem.what}")


def url_problem(url: str, failure: str, *, is_down: bool) -> Problem:
    """Returns the health problem for an advertised HTTP URL that fails its probe; `quorepo doctor`
    uses it too.
    """
    subject = f"advertise.http_url {re.sub('//.*@', '//', url)}"  # without a password
    step = "check the proxy or balancer there; then, on a client's machine: quorepo cluster check"
    if is_down:
        return Problem(Kind.URL_DOWN, "warning", f"{subject} has stopped working ({failure})", step)
    what = f"{subject} does not work from the node itself ({failure})"
    return Problem(Kind.URL_UNCONFIRMED, "info", what, f"if clients cannot connect either, {step}")
