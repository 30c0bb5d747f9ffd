"""What the edge counts, for /metrics.

Owns the names and labels of the edge's metrics. Labels are few and fixed: no path, user or ref
name ever becomes a label. The core's metrics are its own text, joined to this one by the metrics
endpoint.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from quorepo.v1 import backup_pb2, operation_pb2

_LATENCY_BUCKETS = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0),
)


class EdgeMetrics:
    """One edge process's metrics, in a registry of their own."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._declare_tls()
        self._declare_config()
        self._declare_callbacks()
        self._declare_access()
        self._declare_ssh()
        self._declare_git()
        self._declare_queues()
        self._declare_upkeep()
        self._declare_imports()
        self._declare_fetches()
        self._declare_operations()
        self._declare_calls()
        self._declare_health()

    def _declare_git(self) -> None:
        self.pushes = Counter(
            "quorepo_pushes",
            "Pushes by result: ok, partial, rejected (by a rule), failed (this node or the cluster"
            " could not take it), unknown; the client went away before it was proposed (cancelled)"
            " or after (abandoned).",
            ["result"],
            registry=self.registry,
        )
        for result in ("failed", "unknown"):
            self.pushes.labels(result)
        self.push_phase_seconds = Histogram(
            "quorepo_push_phase_seconds",
            "Time of one push in a phase: wait (only if no slot was free), receive, check, verify,"
            " replicate, commit, total.",
            ["phase"],
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.fetches = Counter(
            "quorepo_fetches",
            "Packs sent: clone (no haves) or fetch, by result: ok, failed, cancelled.",
            ["kind", "result"],
            registry=self.registry,
        )
        self.fetch_seconds = Histogram(
            "quorepo_fetch_seconds",
            "Time from a fetch request to its last byte.",
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.advertisements = Counter(
            "quorepo_ref_advertisements",
            "Ref advertisements and ls-refs answers, by service.",
            ["service"],
            registry=self.registry,
        )
        self.bytes_received = Counter(
            "quorepo_git_bytes_received",
            "Bytes of git request bodies, inflated.",
            ["service"],
            registry=self.registry,
        )
        self.bytes_sent = Counter(
            "quorepo_git_bytes_sent",
            "Bytes of git response bodies.",
            ["service"],
            registry=self.registry,
        )
        self.in_flight = Gauge(
            "quorepo_git_requests_in_flight",
            "Git requests being served, by service.",
            ["service"],
            registry=self.registry,
        )
        self.http_requests = Counter(
            "quorepo_http_requests",
            "HTTP requests by status code.",
            ["status"],
            registry=self.registry,
        )

    def _declare_queues(self) -> None:
        self.pushes_waiting = Gauge(
            "quorepo_pushes_waiting", "Pushes that wait for a slot.", registry=self.registry
        )
        self.busy_refusals = Counter(
            "quorepo_busy_refusals",
            "Requests refused as busy, by limit. Pushes: push.waiting_max, push.wait_s, or the"
            " deadline of their call. Fetches and reads: workers.queue_max.",
            ["limit"],
            registry=self.registry,
        )
        for limit in ("push.waiting_max", "push.wait_s", "deadline", "workers.queue_max"):
            self.busy_refusals.labels(limit)

    def _declare_health(self) -> None:
        self.learner_behind = Gauge(
            "quorepo_learner_behind_seconds",
            "How old this learner's state may be: below 2 while it keeps up, and 0 on a voter.",
            registry=self.registry,
        )
        self.ready = Gauge(
            "quorepo_ready",
            "1 while this node serves git clients all that they ask for, as /readyz says.",
            registry=self.registry,
        )
        self.health = Gauge(
            "quorepo_health",
            "1 for the verdict on the cluster as this node sees it, as `quorepo cluster health`"
            " gives it.",
            ["verdict"],
            registry=self.registry,
        )
        self.health_problems = Gauge(
            "quorepo_health_problems",
            "What is wrong with the cluster as this node sees it, by the kind of the problem.",
            ["kind"],
            registry=self.registry,
        )
        self.backup = BackupMetrics()
        self.registry.register(self.backup)
        self.cluster_info = Gauge(
            "quorepo_cluster_info",
            "1, with the id of the cluster that this node belongs to.",
            ["cluster_id"],
            registry=self.registry,
        )
        self.clock_offset = Gauge(
            "quorepo_clock_offset_seconds",
            "This node's clock against the time that the clocks of most members show.",
            registry=self.registry,
        )

    def _declare_calls(self) -> None:
        self.errors = Counter(
            "quorepo_edge_errors",
            "Errors told to clients, by the reason in the error tree (storage/errors.py).",
            ["reason"],
            registry=self.registry,
        )

        self.cancelled_calls = Counter(
            "quorepo_grpc_calls_cancelled",
            "Calls of the API that ended before their answer did: the client left, or its deadline"
            " was over.",
            ["method"],
            registry=self.registry,
        )

    def _declare_callbacks(self) -> None:
        self.callbacks = Counter(
            "quorepo_callbacks",
            "Questions to callbacks, by kind (push, login, rename) and result: yes; no; failed: no"
            " usable answer; busy: not asked, callbacks.concurrent_max.",
            ["kind", "result"],
            registry=self.registry,
        )
        self.callback_seconds = Histogram(
            "quorepo_callback_seconds",
            "Time from a request to a callback to its answer or its failure.",
            ["kind"],
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        for kind in ("push", "login", "rename"):
            self.callback_seconds.labels(kind)
            for result in ("yes", "no", "failed", "busy"):
                self.callbacks.labels(kind, result)

    def _declare_access(self) -> None:
        self.rule_refusals = Counter(
            "quorepo_rule_refusals",
            "Ref changes that a rule or a token's claim refused, by the check that failed.",
            ["check"],
            registry=self.registry,
        )
        self.access_refusals = Counter(
            "quorepo_access_refusals",
            "Requests of known callers that lacked a right, by the action that they wanted.",
            ["action"],
            registry=self.registry,
        )
        self.visits_ended = Counter(
            "quorepo_access_ended",
            "Requests and connections that were ended because their credential or grant ended.",
            registry=self.registry,
        )
        self.users_file_unusable = Gauge(
            "quorepo_users_file_unusable",
            "1 while auth.tokens_file is not usable, so that its former users stay in force.",
            registry=self.registry,
        )
        self.access_age = Gauge(
            "quorepo_access_age_seconds",
            "How long this node has judged users without a majority; 0 while it hears a majority.",
            registry=self.registry,
        )

    def _declare_ssh(self) -> None:
        self.ssh_logins = Counter(
            "quorepo_ssh_logins",
            "SSH connections by what became of them: ok; refused: no key of a user in time; busy:"
            " ssh.logins_max.",
            ["result"],
            registry=self.registry,
        )
        for result in ("ok", "refused", "busy"):
            self.ssh_logins.labels(result)

    def _declare_tls(self) -> None:
        self.listener_certificate_expiry = Gauge(
            "quorepo_listener_certificate_expiry_seconds",
            "Seconds until the certificate of a listener of clients expires.",
            ["listener"],
            registry=self.registry,
        )
        self.certificate_reloads = Counter(
            "quorepo_listener_certificate_reloads",
            "Certificates of listeners taken while running, by result: ok, failed (the one before"
            " stays).",
            ["listener", "result"],
            registry=self.registry,
        )
        # An alert sees no increase where there was no series before, here and below.
        for listener in ("http", "grpc", "metrics"):
            self.certificate_reloads.labels(listener, "failed")

    def _declare_config(self) -> None:
        self.config_reloads = Counter(
            "quorepo_config_reloads",
            "Changes of the configuration file that were taken while running (ok), and looks at one"
            " that this node would not start with (failed; one every five seconds).",
            ["result"],
            registry=self.registry,
        )
        for result in ("ok", "failed"):
            self.config_reloads.labels(result)

    def _declare_fetches(self) -> None:
        self.old_reads = Counter(
            "quorepo_reads_without_majority",
            "Answers to git clients from what this node has, while no majority was there"
            " (git.serve_without_majority).",
            registry=self.registry,
        )
        self.questions = Counter(
            "quorepo_history_questions",
            "Questions about history (logs, diffs, blame, archives), by where they are answered: "
            "edge or worker.",
            ["question", "where"],
            registry=self.registry,
        )
        self.answers = Counter(
            "quorepo_fetch_answers",
            "Answers to fetches: hit (finished before), built, shared (built for another client).",
            ["source"],
            registry=self.registry,
        )
        self.answer_bytes = Counter(
            "quorepo_fetch_answer_bytes",
            "Bytes of packs sent to clients: hit, built or shared as in quorepo_fetch_answers.",
            ["source"],
            registry=self.registry,
        )
        self.build_seconds = Histogram(
            "quorepo_fetch_build_seconds",
            "Time to build an answer, waiting for a worker included.",
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.worker_wait_seconds = Histogram(
            "quorepo_worker_wait_seconds",
            "Time that a job of a push or a fetch waited for a worker process.",
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.cache_answers = Gauge(
            "quorepo_fetch_cache_answers",
            "Finished answers that are kept; those that are stored packs cost no bytes.",
            registry=self.registry,
        )
        self.cache_bytes = Gauge(
            "quorepo_fetch_cache_bytes",
            "Bytes of files of finished answers that are kept.",
            registry=self.registry,
        )
        self.workers_busy = Gauge(
            "quorepo_workers_busy", "Worker processes that do a job.", registry=self.registry
        )
        self.workers_queue = Gauge(
            "quorepo_workers_queue", "Jobs that wait for a worker.", registry=self.registry
        )
        self.derivations = Counter(
            "quorepo_derivations",
            "Large packs whose derived files were made, by result: done, failed.",
            ["result"],
            registry=self.registry,
        )
        self.derivations.labels("failed")
        self.packs_to_derive = Gauge(
            "quorepo_packs_to_derive",
            "Large packs whose derived files are not made yet; fetches from them cost more.",
            registry=self.registry,
        )
        self.derivation_seconds = Counter(
            "quorepo_derivation_seconds",
            "Time that making derived files took.",
            registry=self.registry,
        )

    def _declare_operations(self) -> None:
        self.operations = Counter(
            "quorepo_operations",
            "Calls of OperationService by outcome: ok, up_to_date, conflict, refused, unavailable,"
            " unknown, cancelled, failed.",
            ["operation", "outcome"],
            registry=self.registry,
        )
        for method in operation_pb2.DESCRIPTOR.services_by_name["OperationService"].methods:
            self.operations.labels(method.name, "failed")
        self.operation_seconds = Histogram(
            "quorepo_operation_seconds",
            "Time of one call of OperationService.",
            ["operation"],
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.operation_phase_seconds = Histogram(
            "quorepo_operation_phase_seconds",
            "Time of an operation in a phase: receive, look (at the refs), build, replicate,"
            " commit; once per attempt.",
            ["phase"],
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.watchers = Gauge(
            "quorepo_watchers", "Calls of Watch being served.", registry=self.registry
        )
        self.watch_events = Counter(
            "quorepo_watch_events", "Events sent to watchers.", registry=self.registry
        )
        self.watch_lag_entries = Gauge(
            "quorepo_watch_lag_entries",
            "Log entries that this node has applied and the slowest watcher has not been sent.",
            registry=self.registry,
        )

    def _declare_imports(self) -> None:
        self.imports = Counter(
            "quorepo_imports",
            "Repositories made from a bundle or from another server (url), by result: ok, failed,"
            " unknown, cancelled.",
            ["source", "result"],
            registry=self.registry,
        )
        self.imports_running = Gauge(
            "quorepo_imports_running", "Imports that this node runs.", registry=self.registry
        )

    def _declare_upkeep(self) -> None:
        self.upkeep_runs = Counter(
            "quorepo_upkeep_runs",
            "Consolidations and prunes by result: done, nothing (to do), failed.",
            ["kind", "result"],
            registry=self.registry,
        )
        self.upkeep_retries = Counter(
            "quorepo_upkeep_retries",
            "Consolidations and prunes that another change of the packs overtook.",
            ["kind"],
            registry=self.registry,
        )
        self.upkeep_seconds = Counter(
            "quorepo_upkeep_seconds",
            "Time that consolidations and prunes took, retries and waiting included.",
            ["kind"],
            registry=self.registry,
        )
        self.upkeep_dead_bytes = Counter(
            "quorepo_upkeep_dead_bytes",
            "Bytes of packs that looks for dead objects found no ref to lead to.",
            registry=self.registry,
        )
        self.prune_attempts_overtaken = Counter(
            "quorepo_prune_attempts_overtaken",
            "Attempts to order a prune that a push overtook; they are repeated.",
            registry=self.registry,
        )
        self.upkeep_packs_waiting = Gauge(
            "quorepo_upkeep_packs_waiting",
            "Packs beyond storage.packs_max, summed over the repositories that have more.",
            registry=self.registry,
        )
        self.upkeep_packs_removed = Counter(
            "quorepo_upkeep_packs_removed",
            "Packs that consolidations and prunes replaced.",
            registry=self.registry,
        )

    def phase(self, phase: str) -> contextlib.AbstractContextManager[None]:
        """Times one phase of a push, also when it ends in an error."""
        return _timing(self.push_phase_seconds, phase)

    def operation_phase(self, phase: str) -> contextlib.AbstractContextManager[None]:
        """Times one phase of an operation, also when it ends in an error."""
        return _timing(self.operation_phase_seconds, phase)

    def text(self) -> bytes:
        """All of it in Prometheus' text format."""
        return generate_latest(self.registry)


@contextlib.contextmanager
def _timing(histogram: Histogram, label: str) -> Iterator[None]:
    started = time.perf_counter()
    try:
        yield
    finally:
        histogram.labels(label).observe(time.perf_counter() - started)


class BackupMetrics(Collector):
    """The whole cluster's backup, as the health watch saw it. An unknown figure has no series,
    because "0 seconds behind" would be false."""

    def __init__(self) -> None:
        self.status = backup_pb2.BackupStatus()

    def collect(self) -> Iterator[Metric]:
        status = self.status
        if not status.groups:
            return
        entries = sum(group.behind_entries for group in status.groups)
        base_s = min(group.base_time.seconds for group in status.groups)
        verified_s = status.verification_time.seconds
        gauges: list[tuple[str, str, float]] = []
        if status.HasField("behind_s"):
            meaning = "Age of the oldest change that the archive lacks."
            gauges += [
                ("behind_seconds", meaning, status.behind_s),
                ("behind_entries", "Committed log entries that the archive lacks.", entries),
            ]
        if base_s:
            meaning = "Every group has a base of this time or later."
            gauges.append(("base_timestamp_seconds", meaning, base_s))
        if status.size_bytes:  # the archive was surveyed
            gauges += [
                ("archive_bytes", "Size of the archive at its last listing.", status.size_bytes),
                ("verification_timestamp_seconds", "The last verification; 0: none.", verified_s),
                ("verification_passed", "1 if it passed.", status.verification_passed),
            ]
        for name, meaning, value in gauges:
            yield GaugeMetricFamily(f"quorepo_backup_{name}", meaning, value)
        meaning = "Bytes that this node sent to the archive."
        yield CounterMetricFamily("quorepo_backup_written_bytes", meaning, status.written_bytes)
