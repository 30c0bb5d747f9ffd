"""The last release continues a state to which this one has added the tables of later formats."""

import json
import pickle
import shutil

import pytest
from support.state.busy_logs import add_round
from support.state.lfs_files import adding
from support.state.state_log import REPOSITORY, Log, pack, transaction, update

from quorepo.internal.v1 import log_pb2 as pb
from quorepo.internal.v1.access_pb2 import ChangeAccess
from released.program import OURS, only_the_last_release

pytestmark = pytest.mark.system

# Applies a file of entries to each data directory, and prints what replicas must agree on.
APPLY = """
import json, pathlib, pickle, sys
from unittest import mock
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.storage.disk.layout import GroupLayout

files = mock.Mock(**{"evicted.return_value": set(), "fork.return_value": set()})
logs = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
for folder in sys.argv[2:]:
    steps = []
    for group, entries in enumerate(logs):
        layout = GroupLayout(pathlib.Path(folder), group)
        layout.create()
        store = StateStore.open(layout)
        for entry in entries:
            [result] = store.apply_batch([entry], files)
            number = store.read("", lambda state: state.execute("PRAGMA user_version").fetchone())
            digests = store.totals()[-1][1].hex(), store.export_digest().hex()
            steps.append((group, *number, store.trust, str(result), *digests))
        store.read("", check_everything)
        store.close()
    print(json.dumps(steps))
"""


def use_old_commands(directory, storage, key):
    """These store more, or delete from more tables, in a later format."""
    directory.command(pb.ReservePath(path=key, repository_id=key, group=1))
    directory.command(pb.RenamePath(path=key, new_path=f"{key}2", repository_id=key))
    directory.command(pb.ReleasePath(path=f"{key}2", repository_id=key))
    ref = update("refs/heads/main", 1)
    storage.command(transaction(ref, packs=[pack(99)], repository_id=key))
    storage.command(pb.DeleteRepository(repository_id=key, retention_ms=10**9))
    storage.command(pb.UndeleteRepository(repository_id=key))


@only_the_last_release
def test_old_and_new_version_compute_the_same_states_through_every_migration(released, tmp_path):
    logs = directory, storage = Log(0), Log(1)
    theirs, touched, ours = (tmp_path / name for name in ("theirs", "touched", "ours"))

    def apply(program, *folders):
        (tmp_path / "entries").write_bytes(pickle.dumps([log.entries for log in logs]))
        output = program.run("-c", APPLY, tmp_path / "entries", *folders).stdout
        return list(map(json.loads, output.splitlines()))

    use_old_commands(directory, storage, REPOSITORY)
    apply(released, theirs)
    shutil.copytree(theirs, touched)
    shutil.copytree(theirs, ours)
    apply(OURS, touched)

    grant = ChangeAccess(set_grant={"subject": "@devs", "scope": "/", "role": "read"})
    end = pb.SetEnd(repository_id=REPOSITORY, end={"in_ms": 10**9})
    migrating = [
        (pb.RegisterNode(name="n", replica_id="n@1"), pb.CutHistory()),
        (grant, adding(b"file")),
        (pb.RaiseLevel(level=7), end),
    ]
    for number, bodies in enumerate(migrating):
        for log, body in zip(logs, bodies, strict=True):
            log.command(body)
        use_old_commands(directory, storage, f"k{number}")
        storage.command(pb.DeleteRepository(repository_id=f"k{number}"))
        storage.command(pb.PurgeRepository(repository_id=f"k{number}"))
    for log in logs:
        add_round(log, 0)

    expected, continued = apply(released, theirs, touched)
    formats = {(0, 2), (0, 3), (0, 5), (1, 2), (1, 4), (1, 6), (1, 7), (1, 8)}
    assert {tuple(step[:2]) for step in expected} == formats
    assert continued == expected
    assert apply(OURS, ours) == [expected]
