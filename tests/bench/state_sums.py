"""Measures what the sums of a state cost on a large site, without a cluster.

    PYTHONPATH=tests python -m bench.state_sums [--repositories 100000] [--refs 100000]

Times are CPU times. Each repository has three refs, one pack and one push in its history.
"""

import argparse
import contextlib
import random
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from support.state.state_log import REPOSITORY, Log, RecordingFiles, pack, transaction, update

from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_structure, check_table, check_total
from quorepo.cluster.state.sums.tables import tables_in
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout

_PUSHES = 300


def cpu_s(action: Callable[..., object], *arguments: object) -> float:
    began = time.process_time()
    action(*arguments)
    return time.process_time() - began


def fill(store: StateStore, log: Log, repositories: int, refs: int) -> None:
    """Pushes to one repository, copies its rows for the others, and then gives it many refs."""
    store.drop_sums()
    first = transaction(*(update(f"refs/heads/{name}", 1) for name in "abc"), packs=[pack(0)])
    store.apply_batch([log.command(first)], RecordingFiles())

    ids = sorted((random.randbytes(16).hex(), REPOSITORY) for _ in range(repositories - 1))
    with contextlib.closing(sqlite3.connect(store.path)) as state, state:
        for table in ("repositories", "refs", "packs", "transactions", "ref_changes"):
            columns = [row[1] for row in state.execute(f"PRAGMA table_info({table})")]
            rest = ", ".join("randomblob(32)" if one == "digest" else one for one in columns[1:])
            query = f"INSERT INTO {table} SELECT ?, {rest} FROM {table} WHERE repository_id = ?"
            state.executemany(query, ids)

        tags = ((REPOSITORY, b"refs/tags/%d" % number) for number in range(refs))
        state.executemany("INSERT INTO refs VALUES (?, ?, randomblob(20))", tags)


def apply_ms(store: StateStore, log: Log, refs: int) -> tuple[float, float]:
    """Returns the mean time to apply a push to a random ref, and the time to apply a fork."""

    def apply(body: log_pb2.Transaction | log_pb2.ForkRepository) -> float:
        entry = log.command(body, request=random.getrandbits(128))
        return 1000 * cpu_s(store.apply_batch, [entry], RecordingFiles())

    def push() -> float:
        number = len(log.entries)
        change = update(f"refs/tags/{random.randrange(refs)}", number, any_old=True)
        return apply(transaction(change, packs=[pack(number)]))

    fork = log_pb2.ForkRepository(repository_id=random.randbytes(16).hex(), source_id=REPOSITORY)
    return statistics.mean(push() for _ in range(_PUSHES)), apply(fork)


def check_all_rows(connection: sqlite3.Connection) -> None:
    check_total(connection)
    for table in tables_in(connection):
        check_table(connection, table)


def measure(layout: GroupLayout, repositories: int, refs: int) -> None:
    log = Log()
    with contextlib.closing(StateStore.open(layout)) as store:
        fill(store, log, repositories, refs)
        without_ms = apply_ms(store, log, refs)
    without_mb = store.path.stat().st_size / 1e6

    for start in ("the first start, which builds the sums", "a later start"):
        print(f"| {start} | {cpu_s(lambda: StateStore.open(layout).close()):.2f} s |")
    print(f"| the file | {store.path.stat().st_size / 1e6:.0f} MB; {without_mb:.0f} without sums |")

    with contextlib.closing(StateStore.open(layout)) as store:
        print(f"| a pass over all rows | {cpu_s(store.read, 'checking', check_all_rows):.1f} s |")
        print(f"| SQLite's structure | {cpu_s(store.read, 'checking', check_structure):.1f} s |")
        with_ms = apply_ms(store, log, refs)
    for what, ms, plain_ms in zip(("push", "fork"), with_ms, without_ms, strict=True):
        print(f"| applying a {what} at {refs:,} refs | {ms:.1f} ms; {plain_ms:.1f} without sums |")


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repositories", type=int, default=100_000)
    parser.add_argument("--refs", type=int, default=100_000, help="of one of the repositories")
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as folder:
        layout = GroupLayout(Path(folder), 1)
        layout.create()
        measure(layout, arguments.repositories, arguments.refs)


if __name__ == "__main__":
    main()
