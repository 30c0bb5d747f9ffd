"""The limits that cluster/state/DESIGN.md lists under "What could stop every replica"."""

import collections
import errno
import os
import random
import resource
import sqlite3
import subprocess
import sys

import pytest
from support.state.odd_commands import fill
from support.state.state_log import REPOSITORY, Log, Machine, oid, transaction, update

from quorepo.cluster import apply
from quorepo.cluster.state.database import fatal_from_os
from quorepo.cluster.state.machine.apply import REQUEST_WINDOW_MS
from quorepo.cluster.state.machine.commands import check_command
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import ensure_repositories
from quorepo.storage.disk.unsynced_packs import store_pack, sync_packs
from quorepo.storage.errors import FatalError, InvalidArgument
from quorepo.storage.objectformat import ObjectFormat


@pytest.mark.parametrize("group", [0, 1])
def test_every_command_that_may_be_proposed_gets_a_result(group):
    """Extreme values in every field of every kind, and request ids that return after hours."""
    kinds = log_pb2.Command.DESCRIPTOR.oneofs_by_name["kind"].fields
    applied = set()
    for seed in range(20):
        rng = random.Random(seed)
        with Machine(group) as machine:
            for _ in range(600):
                machine.log.now_ms += rng.choice([0, REQUEST_WINDOW_MS + 1])
                command = log_pb2.Command(version=1, first_seen_ms=machine.log.now_ms)
                command.request_id = bytes([rng.randrange(8)]) * 16
                fill(command, rng, [rng.choice(kinds)])
                try:
                    check_command(command.SerializeToString(), group)
                except InvalidArgument:
                    continue
                result = machine.apply_entry(machine.log.raw(command.SerializeToString())).result
                if not result.rejection.reason:
                    applied.add(command.WhichOneof("kind"))
    assert len(applied) >= 8


def test_membership_change_that_reuses_an_expired_request_id_is_refused():
    begin = log_pb2.BeginMembershipChange(
        kind=log_pb2.MEMBERSHIP_KIND_REMOVE, node="n3", replica_id="n3@a"
    )
    with Machine(0) as machine:
        change_id = machine.apply(begin, request=1).result.membership.change_id
        done = log_pb2.EndMembershipChange(change_id=change_id, end=log_pb2.MEMBERSHIP_END_DONE)
        machine.apply(done)
        machine.log.now_ms += 2 * REQUEST_WINDOW_MS
        machine.apply_entry(machine.log.noop())
        assert machine.rejection(begin, request=1) == log_pb2.REJECTION_REASON_INVALID


def test_syncing_packs_succeeds_with_more_repositories_than_the_file_descriptor_limit(layout):
    packs = [(f"r{number}", bytes(32)) for number in range(400)]
    ensure_repositories(layout, {name: ObjectFormat.SHA1 for name, _ in packs}, lambda _: None)
    for name, digest in packs:
        store_pack(layout, name, digest, b"pack", b"index")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(map(int, os.listdir("/proc/self/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 200, limits[1]))
    try:
        sync_packs(layout, packs)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_running_out_of_descriptors_exits_with_a_code_that_allows_a_restart():
    fatal = fatal_from_os(OSError(errno.EMFILE, "Too many open files"), "applying")
    assert fatal.exit_code == FatalError.EXIT_BUG


def test_large_entries_are_applied_a_few_at_a_time():
    log = Log()
    queue = collections.deque(log.raw(bytes(3 * 1024**2)) for _ in range(10))
    assert apply._take_batch(queue) == log.entries[:2]


FORK_IN_LITTLE_MEMORY = """
import sys
from pathlib import Path
from quorepo.cluster.state.database import connect_writer
from quorepo.cluster.state.machine.apply import apply_entry
from quorepo.cluster.raft.interface import Entry

state = connect_writer(Path(sys.argv[1]))
state.execute("PRAGMA cache_size=-2000")
state.execute("PRAGMA hard_heap_limit=12000000")
state.execute("BEGIN")
apply_entry(state, Entry(1, 2, 1, 0, "command", bytes.fromhex(sys.argv[2])))
state.execute("COMMIT")
"""


def test_a_fork_needs_no_memory_for_all_of_its_refs(store):
    log, count = Log(), 100_000
    store.apply_batch([log.command(transaction(update("refs/heads/main", 1)))], None)
    state = sqlite3.connect(store.path)
    with state:
        rows = ((REPOSITORY, b"refs/tags/%0200d" % number, oid(1)) for number in range(count))
        state.executemany("INSERT INTO refs VALUES (?, ?, ?)", rows)
    fork = log.command(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    script = [sys.executable, "-c", FORK_IN_LITTLE_MEMORY, store.path, fork.data.hex()]
    subprocess.run(script, check=True)
    forked = state.execute("SELECT count(*) FROM refs WHERE repository_id = 'fork'").fetchone()
    state.close()
    assert forked == (count + 1,)
