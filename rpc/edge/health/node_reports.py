"""Exchanges the nodes' reports on their users, settings, certificates and background jobs.

Each edge reports to its core, and the cores exchange the reports with their status. The digest of a
file of users stays among the nodes, because a client could test guessed tokens against it.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from google.protobuf.timestamp_pb2 import Timestamp

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.config.shared_keys import shared_digests, value_digest
from quorepo.rpc.edge.access.issuer_keys import IssuerKeys
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.background import BackgroundJob, JobRunner
from quorepo.rpc.edge.config_watch import ConfigWatch, FsckRules
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.health.setting_problems import OFFERED_HOST_KEYS
from quorepo.rpc.edge.health.url_probe import UrlProbe
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.storage.disk.schedules import overdue_jobs
from quorepo.storage.processes.external_calls import stalled
from quorepo.storage.workers.worker_pool import WorkerPool
from quorepo.v1 import cluster_pb2

_EDIT_KNOWN_S = 2.0  # by then a node has read its edited file and told its core
_POLL_S = 0.2
_HEARTBEAT_MS = 1500
_OVERDUE_INTERVAL_S = 10.0


class NodeReports:
    """Shares this node's health report with the others, and adds theirs to the cluster status.

    A report names the node's failing token issuers and background jobs. It also has digests of
    the node's users file and of the settings that should be equal on all nodes.
    The core (Raft) processes carry the reports between nodes.
    """

    def __init__(
        self,
        core: Core,
        directory: Directory,
        features: FeatureChecks,
        fsck: FsckRules,
        issuer_keys: IssuerKeys,
        jobs: JobRunner,
        owners: Owners,
        stale_reads: StaleReads,
        url_probe: UrlProbe,
        users_file: UsersFile,
        workers: WorkerPool,
        config: NodeConfig,
    ) -> None:
        self._core = core
        self._directory = directory
        self._features = features
        self._fsck = fsck
        self._issuer_keys = issuer_keys
        self._jobs = jobs
        self._owners = owners
        self._stale_reads = stale_reads
        self._url_probe = url_probe
        self._users_file = users_file
        self._workers = workers
        self._node = config.node
        self._has_tier = bool(config.tier.url)
        self._setting_digests = shared_digests(config)
        self._ssh_algorithms_digest = b""
        self.certificates: list[Callable[[], core_pb2.CoreCertificate]] = []
        self.config_watch: ConfigWatch | None = None  # once the edge follows its file
        self.has_served = False  # the level rises only after all nodes have
        self.read_failure = ""
        self.is_dns_stalled = False
        self._overdue: list[str] = []

    def job(self) -> BackgroundJob:
        """Returns the background job that checks which periodic jobs of this node's processes are
        overdue, for its health report.
        """

        async def step() -> None:
            names = await asyncio.to_thread(overdue_jobs, self._node.data_dir, time.time())
            # Nothing would ever finish these runs. `comparison` was a job up to 0.14.0.
            abandoned = {"comparison"} if self._has_tier else {"comparison", "tier-check"}
            self._overdue = [name for name in names if name not in abandoned]

        return BackgroundJob("overdue jobs", step, _OVERDUE_INTERVAL_S)

    def add_signing_key(self, expires_s: float) -> None:
        """Adds the expiry time of the commit signing key (git.signing_key_file), if it has one, to
        the certificates in this node's health report.
        """
        if expires_s < math.inf:
            report = core_pb2.CoreCertificate(use="signing", expires_s=int(expires_s))
            self.certificates.append(lambda: report)

    def add_ssh(self, host_keys: tuple[str, ...], algorithms: Sequence[Sequence[str]]) -> None:
        """Adds digests of the SSH server's host key fingerprints and algorithms to this node's
        health report, so that the nodes can be compared.
        """
        self._setting_digests[OFFERED_HOST_KEYS] = value_digest(host_keys)
        self._ssh_algorithms_digest = value_digest([sorted(set(names)) for names in algorithms])

    async def report_to_core(self, status: core_pb2.CoreStatus, *, stopping: bool) -> None:
        """Sends the edge's health report (users, settings, certificates and jobs) to the core if it
        has changed, or as a heartbeat.

        Raises Unavailable.
        """
        own = self._own_report()
        own.stopping = stopping
        if status.access != own or status.condition.edge_silent_ms >= _HEARTBEAT_MS:
            request = core_pb2.ReportAccessRequest(
                access=own, file_users=list(self._users_file.users.roles)
            )
            await self._core.report_access(request, CORE_TIMEOUT_S)

    def add_reports(
        self, nodes: Iterable[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus
    ) -> None:
        """Adds to each node's status what that node reports about its users, settings, certificates
        and jobs. The secret digest of its users file is replaced with a small number.
        """
        reports = {view.node: view.access for view in status.views if view.access.users_digest}
        reports[self._node.name] = self._own_report()
        conditions = {view.node: view.condition for view in status.views}
        conditions[self._node.name] = status.condition

        # A variant numbers one of the distinct digests, from 1. It is 0 if a node reported none.
        users_files = list(dict.fromkeys(reports[name].users_digest for name in sorted(reports)))
        ssh_offers = sorted({report.ssh_algorithms_digest for report in reports.values()} | {b""})
        settings = _differing_settings(reports)

        for node in nodes:
            if node.name in conditions:
                _add_core_report(node, conditions[node.name])
            if node.name == self._node.name:
                self._add_hooks(node)

            report = reports.get(node.name)
            if report is None:
                continue

            _add_edge_report(node, report)
            node.users_file_variant = users_files.index(report.users_digest) + 1
            node.ssh_algorithms_variant = ssh_offers.index(report.ssh_algorithms_digest)
            for key, digests in settings.items():
                if digest := report.setting_digests.get(key):
                    node.differing_settings.add(key=key, variant=digests.index(digest) + 1)

    def _add_hooks(self, own: cluster_pb2.NodeStatus) -> None:
        """Adds whether webhooks are stuck or callbacks have stopped, without naming them."""
        if self._features.stuck_webhooks():
            own.stuck_webhooks[:] = ["`quorepo webhook list [PATH]` shows their admins which"]
        own.stopped_callbacks = self._owners.stopped_callbacks

    async def nodes_with_file_user(self, user: str) -> list[str]:
        """Returns the reachable nodes whose users file contains `user`. Raises Unavailable.

        Waits a moment for a file that was just edited, and for a core that has just started.
        """
        own, ends = self._node.name, time.monotonic() + _EDIT_KNOWN_S
        while True:
            status = await self._core.status(CORE_TIMEOUT_S, file_user=user)
            others = [view for view in status.views if view.node != own]
            nodes = [view.node for view in others if view.access.has_file_user]
            if user in self._users_file.users.roles:
                nodes.append(own)
            is_clear = not nodes and all(view.access.users_digest for view in others)
            if is_clear or time.monotonic() > ends:
                return sorted(nodes)
            await asyncio.sleep(_POLL_S)

    def _own_report(self) -> core_pb2.CoreAccess:
        directory = self._directory
        return core_pb2.CoreAccess(
            has_served=self.has_served,
            workers_stalled=self._workers.is_stalled,
            dns_stalled=self.is_dns_stalled,
            read_failure=self.read_failure,
            certificates=[report() for report in self.certificates],
            users_digest=self._users_file.users.digest,
            users_file_unusable=bool(self._users_file.problem),
            file_users_only=directory.is_stale and directory.is_in_use,
            failing_issuers=self._issuer_keys.failing(),
            failing_jobs=self._jobs.failing(),
            stalled_on=stalled(),
            overdue_jobs=self._overdue,
            url_state=self._url_probe.state,
            url_failure=self._url_probe.failure,
            setting_digests={**self._setting_digests, "git.fsck": self._fsck.digest},
            needs_restart=self.config_watch.needs_restart if self.config_watch else (),
            ssh_algorithms_digest=self._ssh_algorithms_digest,
            fresh_ms=self._stale_reads.learner_fresh_ms,
        )


def _add_core_report(node: cluster_pb2.NodeStatus, condition: core_pb2.CoreCondition) -> None:
    node.stalled_on[:] = condition.stalled_on
    node.certificates.extend(map(_certificate_status, condition.certificates))
    for peer, cause in sorted(condition.failed_handshakes.items()):
        node.failed_handshakes.add(peer=peer, port="peer", cause=cause)


def _add_edge_report(node: cluster_pb2.NodeStatus, report: core_pb2.CoreAccess) -> None:
    """Adds an edge's report, except its digests, to what the node's core has reported."""
    node.stalled_on[:] = sorted({*node.stalled_on, *report.stalled_on})
    node.certificates.extend(map(_certificate_status, report.certificates))

    node.users_file_unusable = report.users_file_unusable
    node.file_users_only = report.file_users_only
    node.failing_issuers[:] = report.failing_issuers
    node.failing_jobs[:] = report.failing_jobs
    node.overdue_jobs[:] = report.overdue_jobs
    node.needs_restart[:] = report.needs_restart
    node.url_state = report.url_state
    node.url_failure = report.url_failure


def _certificate_status(report: core_pb2.CoreCertificate) -> cluster_pb2.CertificateStatus:
    return cluster_pb2.CertificateStatus(
        use=report.use,
        expire_time=Timestamp(seconds=report.expires_s),
        left_s=report.expires_s - int(time.time()),
        lifetime_s=report.expires_s - report.begins_s,
        unusable=report.unusable,
        renewal_fails=report.renewal_fails,
        warnings=report.warnings,
    )


def _differing_settings(reports: Mapping[str, core_pb2.CoreAccess]) -> dict[str, list[bytes]]:
    """Returns the digests of each key that has several. An older release may omit a key."""
    found: dict[str, dict[bytes, None]] = {}
    for name in sorted(reports):
        for key, digest in reports[name].setting_digests.items():
            found.setdefault(key, {})[digest] = None
    offered = {report.setting_digests.get(OFFERED_HOST_KEYS) for report in reports.values()}
    if len(offered) == 1 and None not in offered:
        found.pop("ssh.host_key_files", None)  # the same keys, however they were saved
    return {key: list(found[key]) for key in sorted(found) if len(found[key]) > 1}
