"""Stands in for the processes and sockets around an edge: its core, its workers and git."""

import asyncio
import functools
import re
import socket
import time
from types import SimpleNamespace

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.members import safeguards
from quorepo.cluster.raft.interface import Entry
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs import pack_set
from quorepo.storage.workers.job_frames import decode, encode
from quorepo.storage.workers.jobs import JobContext, JobHeader
from quorepo.storage.workers.worker_pool import WorkerPool
from support.fake_core import FakeCore
from support.push_cost import counters
from support.raw_http import AUTHORIZATION, PUSH_TYPE

_JOB_S = 0.001
_COMMIT_S = 0.002


class CountedCore(FakeCore):
    """A fake core that handles files and reports changes as `ApplyThread` does."""

    def __init__(self, data_dir, changes):
        super().__init__(data_dir)
        (data_dir / safeguards.FILE_NAME).write_text("{}")  # else each request looks for it
        self._changes = changes
        self._actions = {group: DiskActions(layout) for group, layout in self._layouts.items()}

        held = self._checks.held  # it scans the disk, where a real core asks a set
        held.has = counters.part(None)(held.has)

    def sync(self):
        """Makes the states and their packs durable, as before a compaction of the log."""
        with counters.part("core"):
            for store in self._stores.values():
                store.sync()

    async def propose(self, *arguments, **options):
        await asyncio.sleep(_COMMIT_S)
        with counters.part("core"):
            return await super().propose(*arguments, **options)

    async def replicate_pack(self, *arguments, **options):
        with counters.part("core"):
            return await super().replicate_pack(*arguments, **options)

    def _apply(self, group, kind, data):
        store, actions = self._stores[group], self._actions[group]
        index = store.applied_index + 1
        now_ms = time.time_ns() // 1_000_000
        entry = Entry(group=group, index=index, term=1, time_ms=now_ms, kind=kind, data=data)

        (result,) = store.apply_batch([entry], actions)
        self._changes.note_applied(group, store.generation, store.applied_index)
        self._changes.increment()
        actions.prepare()
        return result


class _Worker:
    """What the process of a pool remembers between jobs."""

    def __init__(self):
        self._limits = limits = StorageLimits()
        self._sent_packs = {}
        self._known_packs = {}
        self._cache = pack_set.PackCache(
            limits.open_packs_max, limits.worker_cache_bytes_max, holds_last=True
        )

    def run(self, job, repository, progress):
        header = encode(JobHeader.of(job, repository, self._sent_packs))
        body = encode(job)

        callers_cache = pack_set._process_cache
        pack_set._process_cache = self._cache
        with counters.part("worker"):
            order = decode(header, JobHeader)
            context = JobContext(order.whole_repository(self._known_packs), self._limits, progress)
            result = encode(order.decode_job(body).run(context))
        pack_set._process_cache = callers_cache

        self._sent_packs[order.slot] = repository.packs
        return job.decode_result(result)


def run_workers_here():
    """Makes every `WorkerPool` count its start, and run its jobs in this process."""

    @functools.cache
    def worker_of(_pool):
        with counters.part(None):
            return _Worker()

    async def start(_pool, count=1):
        counters.add("worker starts", count)

    async def run(pool, job, repository, timeout_s, on_progress=None):
        counters.add("worker jobs")
        async with pool.around(repository):
            await asyncio.sleep(_JOB_S)
            return worker_of(pool).run(job, repository, on_progress or (lambda text: None))

    WorkerPool.start = start
    WorkerPool.run = run


class GitConnection(asyncio.Transport):
    """A connection in memory to an HTTP server, with the requests of one `git push`."""

    def __init__(self, server):
        tcp = SimpleNamespace(family=socket.AF_INET, setsockopt=lambda *_: None)
        address = ("127.0.0.1", 1)
        super().__init__({"socket": tcp, "peername": address, "sockname": address})
        self._received = b""
        self._answer = None
        self._protocol = server()
        self._protocol.connection_made(self)

    async def push(self, path, body):
        """Returns the last answer, and closes the connection."""
        refs = f"GET /{path}/info/refs?service=git-receive-pack"
        login = f"Authorization: {AUTHORIZATION}"
        content = f"Content-Type: {PUSH_TYPE}", f"Content-Length: {len(body)}"

        await self._request(refs)  # git first tries without credentials
        await self._request(refs, login)
        answer = await self._request(f"POST /{path}/git-receive-pack", login, *content, body=body)
        self._protocol.connection_lost(None)
        return answer

    async def _request(self, line, *headers, body=b""):
        head = [f"{line} HTTP/1.1", "Host: node", "User-Agent: git/2.50.0", *headers, "", ""]
        self._received = b""
        self._answer = asyncio.get_running_loop().create_future()
        self._protocol.data_received("\r\n".join(head).encode() + body)
        return await self._answer

    def write(self, data):
        self._received += data
        head, _, body = self._received.partition(b"\r\n\r\n")
        with counters.part(None):
            length = re.search(rb"Content-Length: (\d+)", head)
        is_complete = len(body) == int(length[1]) if length else body.endswith(b"0\r\n\r\n")
        if is_complete and not self._answer.done():
            self._answer.set_result(self._received)

    def writelines(self, pieces):
        self.write(b"".join(pieces))

    def get_write_buffer_size(self):
        return 0

    def is_closing(self):
        return False

    def close(self):
        pass
