"""A real node whose core, edge and archiver run in this process, and whose jobs run on request.

It takes the jobs from the three places that start them, so it misses no new job. It patches the
process and never stops, so only a program of its own may use it.
"""

import asyncio
import contextvars
import functools
import sys
import threading
import time

import uvloop

from quorepo.cluster.background import Background
from quorepo.cluster.backup.archiver.repeated_tasks import RepeatedTasks
from quorepo.cluster.state.nonblocking_reader import NonblockingReader
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.rpc.cli.demo.demo_folder import prepare
from quorepo.rpc.edge.background import JobRunner
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.node import archiver_main, core_main, edge_main
from quorepo.rpc.node.edge_wiring import Edge
from quorepo.storage.processes.process import shared_file
from support.edge import TOKEN
from support.nodes.counted_work import JOB
from support.waiting import PATIENCE_S, eventually

# These keep running: requests need them, or their step never ends. So do the vital jobs.
_ENDLESS_EDGE_JOBS = {"webhooks", "mirrors", "derived files", "readiness"}
# The core's jobs have loops of their own. These wait too long, so the test takes their steps.
_CORE_ROUNDS = {
    "sweep": {"sweep": lambda part: part.sweep(1)},
    "measure what is stored": {
        "measure what is stored": lambda part: asyncio.to_thread(part.measure)
    },
    "repair packs": {
        "hourly search for lost packs": lambda part: part.scan(1),
        "repair packs": lambda part: part._count(1),
    },
}
# These loop every few seconds, run for `Verify`, or run only at the start.
_RUNNING_CORE_JOBS = {
    "watch certificate", "probe the disk", "register", "evict", "fence", "announce address",
    "find moved members", "watch the clock", "known disks", "compare states", "measure the backup",
    "scrub", "compact", "watch the disk", "membership", "watch members", "place leader 0",
    "place leader 1", "tidy", "watch for stalls", "end the last failure", "sweep after purges",
    "watch safeguards",
    *(f"{job} state {group}" for job in ("check", "suspect", "watch", "expire") for group in "01"),
}  # fmt: skip


def _as_job(name, function, *arguments):
    context = contextvars.copy_context()
    context.run(JOB.set, name)
    return context.run(function, *arguments)


def _wait(loop, step, *arguments):
    with as_node():  # as `JobRunner` runs a step
        return asyncio.run_coroutine_threadsafe(step(*arguments), loop).result(PATIENCE_S)


class SteppedNode:
    """`rounds` has a function for each stepped job, and `running` the names of the other jobs.

    The monotonic clock of the stepped jobs and of the webhooks is `ahead_s` ahead.
    """

    def __init__(self, folder, base_port, settings):
        (self.node,) = prepare(folder, 1, base_port, overrides=settings).nodes
        (folder / "secrets/tokens").write_text(f'admin = "{TOKEN}"')
        self.rounds, self.running, self.ahead_s = {}, set(), 0
        self._patch()
        self._charge_apply_to_jobs()
        self._charge_caches_to_jobs()
        self._changes = shared_file("changes")
        common = ["", "--config", str(self.node.config), "--runtime-dir", "."]
        changes = ["--changes-fd", str(self._changes.fileno())]
        for main, options, last_job in (
            (core_main, changes, "core: sweep"),
            (edge_main, changes, "edge: readers of packs"),
            (archiver_main, [], "archiver: survey"),
        ):
            sys.argv = common + options
            threading.Thread(target=main._run, daemon=True).start()
            eventually(lambda job=last_job: job in self.rounds, what=last_job)

    def do(self, step, *arguments):
        """Runs a coroutine function in the edge's loop."""
        return _wait(self._edge_loop, step, *arguments)

    def run_round(self, name):
        return _as_job(name, self.rounds[name])

    def _charge_apply_to_jobs(self):
        """A running job's log entry would otherwise count for whichever call runs then."""
        propose, apply, proposers = Core.propose, StateStore.apply_batch, {}

        def note_proposer(client, group, command, timeout_s):
            proposers[command.SerializeToString(deterministic=True)] = JOB.get()
            return propose(client, group, command, timeout_s)

        def apply_for_job(store, entries, *more):
            job = max((proposers.get(bytes(entry.data), "") for entry in entries), default="")
            return _as_job(job, apply, store, entries, *more)

        Core.propose, StateStore.apply_batch = note_proposer, apply_for_job

    def _charge_caches_to_jobs(self):
        """After a write, the next call or a running job fills the caches again. Which of them
        comes first is a matter of chance, and so is the moment at which a job writes."""

        def charge(name, owner, method):
            read = getattr(owner, method)

            def for_job(*given, **named):
                return _as_job(name, functools.partial(read, *given, **named))

            self.running.add(name)
            setattr(owner, method, for_job)

        charge("edge: cached directory", Directory, "remembered")
        for reader in (NonblockingReader, StateReader):
            charge("edge: cached views", reader, "snapshot")
            charge("edge: cached views", reader, "changes_since")

    def _patch(self):
        spawn, start, jobs = Background.spawn, JobRunner._start, Edge.jobs
        monotonic = time.monotonic

        def add_round(name, *step):
            self.rounds[name] = functools.partial(_wait, asyncio.get_running_loop(), *step)

        def keep_running(name, *call):
            self.running.add(name)
            return _as_job(name, *call)

        def spawn_in_core(background, work, name):
            if name in _RUNNING_CORE_JOBS:
                return keep_running(f"core: {name}", spawn, background, work, name)
            assert name in _CORE_ROUNDS, f"add the core's job {name!r} to {__file__}"
            for title, step in _CORE_ROUNDS[name].items():
                add_round(f"core: {title}", step, work.cr_frame.f_locals["self"])
            return work.close()

        def start_in_edge(runner, job):
            if job.is_vital or job.name in _ENDLESS_EDGE_JOBS:
                return keep_running(f"edge: {job.name}", start, runner, job)

            async def step():
                await job.step()
                if job.schedule:
                    job.schedule.finish()

            return add_round(f"edge: {job.name}", step)

        def note_edge(edge):
            self.edge, self._edge_loop = edge, asyncio.get_running_loop()
            return jobs(edge)

        def now():
            is_ahead = JOB.get() in self.rounds or JOB.get() == "edge: webhooks"
            return monotonic() + self.ahead_s * is_ahead

        Background.spawn, JobRunner._start = spawn_in_core, start_in_edge
        Background.spawn_with_retry = lambda background, work, name: background.spawn(work(), name)
        RepeatedTasks.spawn = lambda _, name, step: self.rounds.update({f"archiver: {name}": step})
        Edge.jobs, time.monotonic = note_edge, now
        uvloop.Loop.add_signal_handler = lambda *_: None  # only the main thread may
