"""The health problems of certificates and TLS handshakes."""

import dataclasses
from collections.abc import Iterator, Sequence

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.common.units import DAY_S
from quorepo.rpc.edge.health.problem import Problem, Severity
from quorepo.v1 import cluster_pb2

_AUTHORITIES = ("CA", "record")
_SUBJECTS = {
    "CA": "the cluster's CA",
    "record": "the copy of the CA in the ConfigMap of cluster.kubernetes_record",
    "signing": "the key in git.signing_key_file",
}
_STEPS = {
    "CA": "on each of these nodes, while it runs: quorepo certificate extend-ca; then give its "
    "ca.pem to all clients, and to the nodes that lack the CA's key",
    "record": 'renew that ConfigMap and the clients\' ca.pem: see "Extend the CA" in the manual',
    "signing": "extend or change that key, and restart one node at a time",
    "node": "on a node with the CA's key: quorepo certificate renew; on others, put a new one "
    "into cluster.tls.certificate_file. No restart is needed",
}
_HANDSHAKE_STEPS = {
    "peer": "on both nodes, check the clock and run quorepo certificate show: they need valid "
    "certificates from the same CA",
    "gRPC": "the certificate of [grpc.tls] must be valid and name the advertised host, and its CA "
    "must be in grpc.tls.ca_file of the calling node; run quorepo doctor on both nodes",
}


def certificate_problems(members: Sequence[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    """Yields failed handshakes, and certificates that expire or cannot be loaded."""
    names = {node.name for node in members}
    alike: dict[Problem, list[str]] = {}  # one line for what several nodes have
    for node in members:
        for problem in _of_certificates(node.certificates):
            alike.setdefault(problem, []).append(node.name)
        for one in node.failed_handshakes:
            if one.peer in names:
                what = (
                    f"the TLS handshake with the {one.port} port of {one.peer} fails: {one.cause}"
                )
                step = _HANDSHAKE_STEPS.get(one.port, "quorepo doctor on both nodes")
                problem = Problem(Kind.HANDSHAKE_FAILED, "warning", what, step)
                alike.setdefault(problem, []).append(node.name)
    for problem, nodes in alike.items():
        yield dataclasses.replace(problem, what=f"{', '.join(nodes)}: {problem.what}")


def _of_certificates(certificates: Sequence[cluster_pb2.CertificateStatus]) -> Iterator[Problem]:
    authority_end = next((one.expire_time for one in certificates if one.use == "CA"), None)
    for one in certificates:
        subject = _SUBJECTS.get(one.use, f"the {one.use} certificate")
        if one.unusable:
            what = f"the files of {subject} are not usable, so a restart would fail"
            step = "on that node: quorepo config validate --files; the old certificate stays in use"
            yield Problem(Kind.CERTIFICATE_UNUSABLE, "warning", what, step)
        elif one.renewal_fails:
            what = f"the automatic renewal of {subject} fails"
            step = 'search the log for "certificate not renewed"; the node keeps retrying'
            yield Problem(Kind.CERTIFICATE_UNUSABLE, "info", what, step)
        for warning in one.warnings:
            step = (
                f"check the files of [{one.use}.tls] with quorepo "
                "config validate --files on that node. A corrected file is loaded within seconds"
            )
            yield Problem(Kind.CERTIFICATE_UNUSABLE, "warning", warning, step)
        is_authority = one.use in _AUTHORITIES
        # A certificate cannot outlast its CA, so then only the CA's extension helps.
        if (severity := _severity(one)) and (is_authority or one.expire_time != authority_end):
            day = f"{one.expire_time.ToDatetime():%Y-%m-%d}"
            yield Problem(
                Kind.CA_EXPIRES if is_authority else Kind.CERTIFICATE_EXPIRES,
                severity,
                f"{subject} {'expires' if one.left_s > 0 else 'expired'} on {day}",
                _STEPS.get(one.use)
                or f"put a new one into {one.use}.tls.certificate_file. No restart is needed",
            )


def _severity(certificate: cluster_pb2.CertificateStatus) -> Severity | None:
    """Rates the time left. A short-lived certificate is urgent only once its issuer is overdue."""
    early_s, urgent_s = 30 * DAY_S, min(14 * DAY_S, certificate.lifetime_s / 6)
    if certificate.use in _AUTHORITIES:
        early_s, urgent_s = 365 * DAY_S, 30 * DAY_S
    if certificate.left_s < urgent_s:
        return "warning"
    return "info" if certificate.left_s < early_s else None
