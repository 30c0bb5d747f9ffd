"""Counts the work of a single-threaded process, by the part of a node that would do it."""

import collections
import contextlib
import contextvars
import importlib
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.tables import SummedTable

_TESTS = f"{Path(__file__).parents[2]}/"
_STATEMENTS = {"SELECT": "SQL queries", "WITH": "SQL queries"} | dict.fromkeys(
    ("INSERT", "UPDATE", "DELETE"), "SQL changes"
)

_part = contextvars.ContextVar("part", default="edge")
_is_checking = contextvars.ContextVar("is_checking", default=False)
_counts = collections.Counter()


def add(measure, amount=1):
    """Adds to a count of the current part."""
    _counts[_part.get(), measure] += amount


def part(name):
    """Attributes the work of the block, and of the tasks that it starts. None is not counted."""
    return _Setting(_part, name)


@contextlib.contextmanager
def counting(result):
    """Puts the block's counts into `result`, under keys such as "edge: syncs"."""
    _counts.clear()
    sys.setprofile(_count_call)
    try:
        yield
    finally:
        sys.setprofile(None)
    result.update((f"{name}: {measure}", n) for (name, measure), n in _counts.items() if name)


def install():
    """Patches the whole process. Syncs are counted instead of done."""
    os.fsync = os.fdatasync = lambda descriptor: add("syncs")
    sys.addaudithook(_count_file)
    _before(ThreadPoolExecutor, "submit", lambda *_: add("calls in threads"))

    _before(SummedTable, "hash_of", lambda *_: add("hashed rows"))
    _before(SummedTable, "sum_of", lambda _, rows: add("hashed rows", len(rows)))
    _before(StateConnection, "execute", _count_statement)
    _before(StateConnection, "executemany", _count_statement)
    StateConnection.check_span = _Setting(_is_checking, True)(StateConnection.check_span)

    # The work of a late import depends on the search path, and on cached bytecode.
    importlib._bootstrap._find_and_load = part(None)(importlib._bootstrap._find_and_load)


class _Setting:
    """Sets a context variable in a block or a function. Calls of contextlib would be counted."""

    def __init__(self, variable, value):
        self._variable = variable
        self._value = value

    def __enter__(self):
        self._token = self._variable.set(self._value)

    def __exit__(self, *_):
        self._variable.reset(self._token)

    def __call__(self, function):
        def call(*arguments):
            with _Setting(self._variable, self._value):
                return function(*arguments)

        return call


def _before(owner, name, count):
    method = getattr(owner, name)

    def counted(*arguments, **options):
        count(*arguments)
        return method(*arguments, **options)

    setattr(owner, name, counted)


def _count_call(frame, event, _argument):
    if event == "call" and not frame.f_code.co_filename.startswith(_TESTS):
        add("Python calls")


def _count_file(event, arguments):
    if event == "open" and not isinstance(arguments[0], int):
        add("files created" if arguments[2] & os.O_CREAT else "files opened")


def _count_statement(connection, text, *_):
    """Counts by kind, so that one more statement for each push is over 5 % of its count."""
    if _is_checking.get():
        add("SQL of checks")
    else:
        add(_STATEMENTS.get(text.split(maxsplit=1)[0], "SQL other"))

    # SQLite's own syncs do not pass through Python.
    if text.startswith("PRAGMA synchronous="):
        connection.syncs_commits = text.endswith(("FULL", "EXTRA"))
    elif text == "COMMIT" and getattr(connection, "syncs_commits", False):
        add("syncs")
