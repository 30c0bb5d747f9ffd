"""Counts SQLite's steps, decoded rows and listed folder entries, by the operation that caused them.

`install` patches the whole process, so only a program of its own may call it.
"""

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import os
import sqlite3
from concurrent.futures import ThreadPoolExecutor

from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.ranges import TableRanges
from support.state.counted_checks import read_span

_STEPS = 10  # between two calls of the progress handler
_ROW = 10  # a decoded row or a folder entry counts as so many steps

JOB = contextvars.ContextVar("job", default="")  # work outside a job belongs to the current call


@dataclasses.dataclass
class Work:
    total: int = 0
    on_loop: int = 0
    batch: int = 0  # the most for one statement
    largest: str = ""  # that statement


_IS_COUNTED = contextvars.ContextVar("is_counted", default=True)


def _uncounted(function):
    def call(*arguments):
        context = contextvars.copy_context()
        context.run(_IS_COUNTED.set, False)
        return context.run(function, *arguments)

    return call


class Meter:
    def __init__(self):
        self.work = collections.defaultdict(Work)
        self._call = ""

    @contextlib.contextmanager
    def measuring(self, name):
        self.work[name], self._call = Work(), name
        try:
            yield
        finally:
            self._call = ""

    def install(self):
        connect, submit = sqlite3.connect, ThreadPoolExecutor.submit
        listdir, scandir = os.listdir, os.scandir

        def counting(function):
            def listing(path="."):
                if "/groups/" in str(path):
                    self._add(_ROW * len(listdir(path)))
                return function(path)

            return listing

        def submit_for_job(pool, function, /, *arguments, **options):
            context = contextvars.Context()
            context.run(JOB.set, JOB.get())
            return submit(pool, context.run, function, *arguments, **options)

        sqlite3.connect = lambda *arguments, **options: self._watch(connect(*arguments, **options))
        os.listdir, os.scandir = counting(listdir), counting(scandir)
        ThreadPoolExecutor.submit = submit_for_job
        StateConnection.check_span = read_span
        TableRanges.resize = _uncounted(TableRanges.resize)  # bounded, and due by chance

    def _add(self, amount):
        work = self.work[JOB.get() or self._call]
        work.total += amount
        work.on_loop += amount * (asyncio._get_running_loop() is not None)
        return work

    def _watch(self, connection):
        statement, cost = "", 0

        def begin(text):
            nonlocal statement, cost
            statement, cost = text, 0

        def add(amount=_STEPS):
            nonlocal cost
            if not _IS_COUNTED.get():
                return
            cost += amount
            if cost > (work := self._add(amount)).batch:
                work.batch, work.largest = cost, statement[:200]

        # Loads the schema. Whether a call finds an open connection is a matter of chance.
        with contextlib.suppress(sqlite3.OperationalError):
            connection.execute("SELECT 1 FROM sqlite_schema LIMIT 0")
        connection.set_trace_callback(begin)
        connection.set_progress_handler(add, _STEPS)
        connection.row_factory = lambda _, row: add(_ROW) or row
        return connection
