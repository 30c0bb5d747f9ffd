"""Declares the edge's Prometheus metrics.

Owns the names and labels of the edge's metrics. Labels are few and fixed: no path, user or ref
name ever becomes a label. The core's metrics are its own text, joined to this one by the metrics
endpoint.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from quorepo.v1 import backup_pb2, operation_pb2

_LATENCY_BUCKETS = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0),
)


class MetricSample(NamedTuple):
    """One sample of a Prometheus metric, as a front process reports it to the edge."""

    family: str
    name: str
    labels: tuple[tuple[str, str], ...]
    is_gauge: bool
    value: float


def summed(figures: Iterable[MetricSample]) -> list[MetricSample]:
    """Adds up the samples that belong to the same time series."""
    sums: dict[MetricSample, float] = {}
    for figure in figures:
        series = figure._replace(value=0.0)
        sums[series] = sums.get(series, 0.0) + figure.value
    return [series._replace(value=value) for series, value in sums.items()]


def _figures(metric: Metric) -> Iterator[MetricSample]:
    for name, labels, value, *_ in metric.samples:
        yield MetricSample(metric.name, name, tuple(labels.items()), metric.type == "gauge", value)


class _WithFronts(Collector):
    """The edge's metrics, with the fronts' figures added."""

    def __init__(self, own: Collector, figures: Sequence[MetricSample]) -> None:
        self._own, self._figures = own, summed(figures)

    def collect(self) -> Iterator[Metric]:
        for metric in self._own.collect():
            if added := [figure for figure in self._figures if figure.family == metric.name]:
                figures, metric.samples = summed([*_figures(metric), *added]), []
                for figure in figures:
                    metric.add_sample(figure.name, dict(figure.labels), figure.value)
            yield metric


class EdgeMetrics:
    """One edge process's metrics, in a registry of their own."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._declare_tls()
        self._declare_config()
        self._declare_callbacks()
        self._declare_landing()
        self._declare_access()
        self._declare_ssh()
        self._declare_git()
        self._declare_queues()
        self._declare_maintenance()
        self._declare_imports()
        self._declare_fetches()
        self._declare_operations()
        self._declare_calls()
        self._declare_jobs()
        self._declare_health()

    def _declare_git(self) -> None:
        self.pushes = self._counter(
            "quorepo_pushes",
            "Pushes by result: ok, partial, rejected (by a rule), failed (this node or the cluster"
            " could not take it), unknown; the client went away before it was proposed (cancelled)"
            " or after (abandoned).",
            "result",
        )
        for result in ("failed", "unknown"):
            self.pushes.labels(result)
        self.push_phase_seconds = self._histogram(
            "quorepo_push_phase_seconds",
            "Time of one push in a phase: wait (only if no slot was free), receive, check, verify,"
            " replicate, commit, total. Inside of these, only if they occur: queue (for a worker),"
            " callback.",
            "phase",
        )
        self.push_phase = _observers(self.push_phase_seconds)
        self.fetches = self._counter(
            "quorepo_fetches",
            "Packs sent: clone (no haves) or fetch, by result: ok, failed, cancelled.",
            "kind",
            "result",
        )
        self.fetch_seconds = self._histogram(
            "quorepo_fetch_seconds", "Time from a fetch request to its last byte."
        )
        self.advertisements = self._counter(
            "quorepo_ref_advertisements",
            "Ref advertisements and ls-refs answers, by service.",
            "service",
        )
        self.bytes_received = self._counter(
            "quorepo_git_bytes_received", "Bytes of git request bodies, inflated.", "service"
        )
        self.bytes_sent = self._counter(
            "quorepo_git_bytes_sent", "Bytes of git response bodies.", "service"
        )
        self.in_flight = self._gauge(
            "quorepo_git_requests_in_flight", "Git requests being served, by service.", "service"
        )
        self.lfs_transfers = self._counter(
            "quorepo_lfs_transfers",
            "Uploads and downloads of LFS files by result: ok, rejected, failed (this node or the"
            " cluster could not serve it), cancelled.",
            "operation",
            "result",
        )
        self.http_requests = self._counter(
            "quorepo_http_requests", "HTTP requests by status code.", "status"
        )
        self.page_seconds = self._histogram(
            "quorepo_page_seconds", "Time to serve a web page, a raw file or an archive.", "page"
        )

    def _declare_queues(self) -> None:
        self.pushes_waiting = self._gauge("quorepo_pushes_waiting", "Pushes that wait for a slot.")
        self.fetches_waiting = self._gauge(
            "quorepo_fetches_waiting", "Fetches that need a worker and wait for a slot."
        )
        self.busy_refusals = self._counter(
            "quorepo_busy_refusals",
            "Requests refused as busy, by limit. Pushes: push.waiting_max, push.wait_s, or the"
            " deadline of their call. Fetches: push.waiting_max or limits.worker_timeout_s. Reads"
            " and LFS transfers: workers.queue_max. Web pages without a sign-in: pages.",
            "limit",
        )
        pushes = ("push.waiting_max", "push.wait_s", "deadline")
        for limit in (*pushes, "limits.worker_timeout_s", "workers.queue_max", "pages"):
            self.busy_refusals.labels(limit)
        self.queue_overtakes = self._counter(
            "quorepo_queue_overtakes",
            "Requests served before older ones, because clients timed out after a long wait. The"
            " queue is workers, queries, fetches, pushes, branches, rules, callbacks, downloads,"
            " lfs or log.",
            "queue",
        )

    def _declare_jobs(self) -> None:
        self.job_failures = self._counter(
            "quorepo_background_job_failures",
            "Failed steps of a background job. A wait for the cluster is no failure.",
            "name",
        )
        self.job_failures.labels("health")  # an alert needs it from 0 on
        self.job_success = self._gauge(
            "quorepo_background_job_success_timestamp_seconds",
            "When a background job last worked or had nothing to do; 0: not yet.",
            "name",
        )

    def _declare_health(self) -> None:
        self.loop_lag = self._histogram(
            "quorepo_event_loop_lag_seconds",
            "How long a probe waited for the edge's event loop, as all requests do; two a second.",
        )
        self.fronts = self._gauge(
            "quorepo_fronts", "Front processes: configured, and up (they answer the edge).", "state"
        )
        self.learner_behind = self._gauge(
            "quorepo_learner_behind_seconds",
            "How old this learner's state may be: below 2 while it keeps up, and 0 on a voter.",
        )
        self.ready = self._gauge(
            "quorepo_ready",
            "1 while this node is ready for all requests of git clients, as /readyz says.",
        )
        self.health = self._gauge(
            "quorepo_health",
            "1 for the verdict on the cluster as this node sees it, as `quorepo cluster health`"
            " gives it.",
            "verdict",
        )
        self.health_problems = self._gauge(
            "quorepo_health_problems",
            "What is wrong with the cluster as this node sees it, by the kind of the problem.",
            "kind",
        )
        self.tier = {  # by the field of TierStatus; 0 without a tier
            field: self._gauge(f"quorepo_tier_{field}", meaning)
            for field, meaning in (
                ("stored_bytes", "Packs and LFS files that the tier has, and nodes may evict."),
                ("backlog_bytes", "Packs and LFS files that the tier does not have yet."),
                ("new_backlog_bytes", "The part of the backlog that counts toward its limit."),
                ("backlog_bytes_max", "That limit, the lowest of the nodes that answer."),
                ("lost_files", "Stored files of which the last check found no sound copy."),
            )
        }
        self.backup = BackupMetrics()
        self.registry.register(self.backup)
        self.cluster_info = self._gauge(
            "quorepo_cluster_info",
            "1, with the id of the cluster that this node belongs to.",
            "cluster_id",
        )
        self.clock_offset = self._gauge(
            "quorepo_clock_offset_seconds",
            "This node's clock against the time that the clocks of most members show.",
        )

    def _declare_calls(self) -> None:
        self.errors = self._counter(
            "quorepo_edge_errors",
            "Errors returned to clients, by the reason in the error tree (storage/errors.py). "
            "Asking git or a visitor of the pages for a credential does not count.",
            "reason",
        )
        self.errors.labels("UNAUTHENTICATED")  # or `rate` would miss the first refused token

        self.cancelled_calls = self._counter(
            "quorepo_grpc_calls_cancelled",
            "Calls of the API that ended before their answer did: the client left, or its deadline"
            " passed.",
            "method",
        )

    def _declare_callbacks(self) -> None:
        self.callbacks = self._counter(
            "quorepo_callbacks",
            "Requests to callbacks, by kind (push, login, rename) and result: yes; no; failed: no"
            " usable answer, or it is stopped; busy: not asked, callbacks.concurrent_max.",
            "kind",
            "result",
        )
        self.webhook_requests = self._counter(
            "quorepo_webhook_requests",
            "Requests to the receivers of webhooks, by result: delivered; failed.",
            "result",
        )
        self.webhook_slowdowns = self._counter(
            "quorepo_webhook_slowdowns",
            "Times that a failed request reduced the concurrency for a webhook's receiver.",
        )
        self.webhooks_paused = self._gauge(
            "quorepo_webhooks_paused",
            "1 while this node is the sender of webhooks, but cannot confirm that it may send.",
        )
        self.mirror_reads = self._counter(
            "quorepo_mirror_reads",
            "Reads in mirrored folders that asked the source, by result (fresh, stale, refused).",
            "result",
        )
        self.forge_requests = self._counter(
            "quorepo_forge_requests",
            "Requests of caches to their forges, by kind (question, download, first download,"
            " pass-through) and result (ok, refused, failed).",
            "kind",
            "result",
        )
        for kind in ("question", "download", "first download", "pass-through"):
            self.forge_requests.labels(kind, "failed")
        self.cache_evictions = self._counter(
            "quorepo_cache_evictions", "Repositories that this node has evicted from caches."
        )
        self.cache_passed = self._counter(
            "quorepo_cache_passed",
            "Reads that full caches have passed to their forges, by kind (fetch, LFS file).",
            "kind",
        )
        self.mirror_runs = self._counter(
            "quorepo_mirror_runs",
            "Runs of mirrors, by direction (pull, push) and result (ok, failed).",
            "direction",
            "result",
        )
        self.issuer_refreshes = self._counter(
            "quorepo_issuer_refreshes",
            "Refreshes of an issuer's keys, by result: unchanged; changed; failed; overtaken: by"
            " another change; held_back: not asked, after too many tokens with unknown keys or at"
            " a superseded site.",
            "result",
        )
        self.callback_seconds = self._histogram(
            "quorepo_callback_seconds",
            "Time from a request to a callback to its answer or its failure.",
            "kind",
        )
        for kind in ("push", "login", "rename"):
            self.callback_seconds.labels(kind)
            for result in ("yes", "no", "failed", "busy"):
                self.callbacks.labels(kind, result)

    def _declare_landing(self) -> None:
        self.landings = self._counter(
            "quorepo_landings",
            "Pushes to refs below push.land_prefix that reached their branch's line, by result:"
            " fast_forward, rebased, merged, nothing_new, conflict, refused.",
            "result",
        )
        self.landing_rounds = self._counter(
            "quorepo_landing_rounds",
            "Log entries with pushes that land, by result: won, or lost to another writer of the"
            " branch and made again.",
            "result",
        )

    def _declare_access(self) -> None:
        self.rule_refusals = self._counter(
            "quorepo_rule_refusals",
            "Ref changes that a rule or a token's claim refused, by the check that failed.",
            "check",
        )
        self.access_refusals = self._counter(
            "quorepo_access_refusals",
            "Requests of known callers that lacked a right, by the action that they wanted.",
            "action",
        )
        self.requests_ended = self._counter(
            "quorepo_access_ended",
            "Requests and connections that were ended because their credential or grant ended.",
        )
        self.users_file_unusable = self._gauge(
            "quorepo_users_file_unusable",
            "1 while auth.tokens_file is not usable, so that its former users stay in force.",
        )
        self.credentials_expiring = self._gauge(
            "quorepo_credentials_expiring",
            "Long-lived tokens and keys of enabled users that expire within two weeks.",
        )
        self.access_age = self._gauge(
            "quorepo_access_age_seconds",
            "How long this node has authenticated users without a majority; 0 while it has one.",
        )

    def _declare_ssh(self) -> None:
        self.ssh_logins = self._counter(
            "quorepo_ssh_logins",
            "SSH connections by what became of them: ok; refused: no key of a user in time; busy:"
            " ssh.logins_max.",
            "result",
        )
        for result in ("ok", "refused", "busy"):
            self.ssh_logins.labels(result)

    def _declare_tls(self) -> None:
        self.listener_certificate_expiry = self._gauge(
            "quorepo_listener_certificate_expiry_seconds",
            "Seconds until the certificate of a listener, or the OpenPGP key (`signing`), expires.",
            "listener",
        )
        self.listener_certificate_lifetime = self._gauge(
            "quorepo_listener_certificate_lifetime_seconds",
            "Seconds from the start of a listener's certificate to its expiry.",
            "listener",
        )
        self.certificate_reloads = self._counter(
            "quorepo_listener_certificate_reloads",
            "Reloads of a listener's certificate, by result: ok, failed (the previous certificate"
            " stays).",
            "listener",
            "result",
        )
        # An alert sees no increase where there was no series before, here and below.
        for listener in ("http", "grpc", "metrics"):
            self.certificate_reloads.labels(listener, "failed")

    def _declare_config(self) -> None:
        self.config_reloads = self._counter(
            "quorepo_config_reloads",
            "Changes of the configuration file that were reloaded (ok), and checks of a file"
            " that this node would not start with (failed; one every five seconds).",
            "result",
        )
        for result in ("ok", "failed"):
            self.config_reloads.labels(result)

    def _declare_fetches(self) -> None:
        self.old_reads = self._counter(
            "quorepo_reads_without_majority",
            "Answers to git clients from what this node has, while no majority was there"
            " (git.serve_without_majority).",
        )
        self.queries = self._counter(
            "quorepo_history_questions",
            "History queries (logs, diffs, blame, archives), by where they are answered: "
            "edge (which includes the fronts) or worker. `excerpt` counts the parts of large "
            "objects that workers read, and `long_read` the reads that wait for their own thread.",
            "question",
            "where",
        )
        self.answers = self._counter(
            "quorepo_fetch_answers",
            "Answers to fetches: hit (finished before), built, shared (built for another client).",
            "source",
        )
        self.answer_bytes = self._counter(
            "quorepo_fetch_answer_bytes",
            "Bytes of packs sent to clients: hit, built or shared as in quorepo_fetch_answers.",
            "source",
        )
        self.build_seconds = self._histogram(
            "quorepo_fetch_build_seconds", "Time to build an answer, waiting for a worker included."
        )
        self.worker_wait_seconds = self._histogram(
            "quorepo_worker_wait_seconds",
            "Time that a job of a push or a fetch waited for a worker process.",
        )
        self.cache_answers = self._gauge(
            "quorepo_fetch_cache_answers",
            "Finished answers that are kept; those that are stored packs cost no bytes.",
        )
        self.cache_bytes = self._gauge(
            "quorepo_fetch_cache_bytes", "Bytes of files of finished answers that are kept."
        )
        self.workers_busy = self._gauge("quorepo_workers_busy", "Worker processes that do a job.")
        self.workers_queue = self._gauge("quorepo_workers_queue", "Jobs that wait for a worker.")
        self.workers_paused = self._gauge(
            "quorepo_workers_paused", "Workers whose large job waits for memory."
        )
        self.derivations = self._counter(
            "quorepo_derivations",
            "Packs whose derived files were made, by result: done, failed.",
            "result",
        )
        self.derivations.labels("failed")
        self.packs_to_derive = self._gauge(
            "quorepo_packs_to_derive",
            "Packs whose derived files are not made yet; fetches from them cost more.",
        )
        self.derivation_seconds = self._counter(
            "quorepo_derivation_seconds", "Time that making derived files took."
        )

    def _declare_operations(self) -> None:
        self.operations = self._counter(
            "quorepo_operations",
            "Calls of OperationService by outcome: ok, up_to_date, conflict, refused, unavailable,"
            " unknown, cancelled, failed.",
            "operation",
            "outcome",
        )
        for method in operation_pb2.DESCRIPTOR.services_by_name["OperationService"].methods:
            self.operations.labels(method.name, "failed")
        self.operation_seconds = self._histogram(
            "quorepo_operation_seconds", "Time of one call of OperationService.", "operation"
        )
        self.operation_phase_seconds = self._histogram(
            "quorepo_operation_phase_seconds",
            "Time of an operation in a phase: receive, look (at the refs), build, replicate,"
            " commit; once per attempt.",
            "phase",
        )
        self.operation_phase = _observers(self.operation_phase_seconds)
        self.watchers = self._gauge("quorepo_watchers", "Calls of Watch being served.")
        self.watch_events = self._counter("quorepo_watch_events", "Events sent to watchers.")
        self.watch_lag_entries = self._gauge(
            "quorepo_watch_lag_entries",
            "Log entries that this node has applied and the slowest watcher has not been sent.",
        )

    def _declare_imports(self) -> None:
        self.imports = self._counter(
            "quorepo_imports",
            "Repositories made from a bundle or from another server (url), by result: ok, failed,"
            " unknown, cancelled.",
            "source",
            "result",
        )
        self.imports_running = self._gauge(
            "quorepo_imports_running", "Imports that this node runs."
        )

    def _declare_maintenance(self) -> None:
        self.maintenance_runs = self._counter(
            "quorepo_upkeep_runs",
            "Maintenance runs (consolidate, repack, untangle, prune) by result: done,"
            " nothing (to do), failed.",
            "kind",
            "result",
        )
        self.expired = self._counter(
            "quorepo_repositories_expired",
            "Repositories that this node deleted because they expired.",
        )
        self.expiry_overdue = self._gauge(
            "quorepo_end_overdue_seconds",
            "Longest time that an expired repository has been waiting for deletion; 0: none waits.",
        )
        self.maintenance_retries = self._counter(
            "quorepo_upkeep_retries",
            "Consolidations and prunes that another change of the packs overtook.",
            "kind",
        )
        self.fetch_phase = _observers(
            self._histogram(
                "quorepo_fetch_phase_seconds",
                "Time of one request of a fetch in a phase: negotiate, pack (only if one is built),"
                " send. Inside of these, only if it occurs: queue (for a worker).",
                "phase",
            )
        )
        self.trace_problems = self._counter(
            "quorepo_trace_problems",
            "Warnings of OpenTelemetry: a failing receiver, dropped spans, a wrong variable.",
        )
        self.maintenance_seconds = self._counter(
            "quorepo_upkeep_seconds",
            "Time that consolidations and prunes took, retries and waiting included.",
            "kind",
        )
        self.maintenance_dead_bytes = self._counter(
            "quorepo_upkeep_dead_bytes",
            "Bytes of unreachable objects that scans of the packs have found.",
        )
        self.prune_attempts_overtaken = self._counter(
            "quorepo_prune_attempts_overtaken",
            "Attempts to order a prune that a push overtook; they are repeated.",
        )
        self.maintenance_packs_waiting = self._gauge(
            "quorepo_upkeep_packs_waiting",
            "Packs beyond storage.packs_max, summed over the repositories that have more.",
        )
        self.maintenance_packs_removed = self._counter(
            "quorepo_upkeep_packs_removed",
            "Packs that consolidations and prunes replaced.",
        )

    def _counter(self, name: str, meaning: str, *labels: str) -> Counter:
        return Counter(name, meaning, labels, registry=self.registry)

    def _gauge(self, name: str, meaning: str, *labels: str) -> Gauge:
        return Gauge(name, meaning, labels, registry=self.registry)

    def _histogram(self, name: str, meaning: str, *labels: str) -> Histogram:
        return Histogram(name, meaning, labels, buckets=_LATENCY_BUCKETS, registry=self.registry)

    def figures(self) -> list[MetricSample]:
        """Returns the samples that a front process contributes to the node's metrics. Other gauges
        describe the edge.
        """
        counts = [one for one in self.registry.collect() if one.type != "gauge"]
        return [
            figure
            for metric in (*counts, *self.in_flight.collect())
            for figure in _figures(metric)
            if not figure.name.endswith("_created")
        ]

    def text(self, of_fronts: Sequence[MetricSample] = ()) -> bytes:
        """Returns the metrics of the edge and its fronts in Prometheus' text format."""
        return generate_latest(_WithFronts(self.registry, of_fronts))


def _observers(histogram: Histogram) -> Callable[[str], Callable[[float], None]]:
    """Returns a lookup from a label to its `observe`. It is cached, as `labels` costs more."""
    return functools.cache(lambda label: histogram.labels(label).observe)


class BackupMetrics(Collector):
    """Exports the cluster's backup status, as the health watch last saw it, to Prometheus.

    An unknown figure has no series, because "0 seconds behind" would be false.
    """

    def __init__(self) -> None:
        self.status: backup_pb2.BackupStatus | None = None  # until the first check

    def collect(self) -> Iterator[Metric]:
        """Yields the Prometheus metrics of the backup's last known status; none while it is
        unknown.
        """
        status = self.status
        if status is None:
            return
        meaning = "1 if the cluster has a backup.url."
        yield GaugeMetricFamily("quorepo_backup_enabled", meaning, status.enabled)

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
