"""A process for test_store.py: applies two batches to a new state, and dies where it is told.

Run as: python store_child.py DIRECTORY.
"""

import contextlib
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

from support.state.state_log import REPOSITORY, Log, RecordingFiles, pack, transaction, update

from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout

layout, log = GroupLayout(Path(sys.argv[1]), 1), Log()
layout.create()
with contextlib.closing(StateStore.open(layout)) as store:
    log.noop()
    log.command(transaction(update("refs/heads/main", 1), packs=[pack(1)]))
    store.apply_batch(log.entries, RecordingFiles())

    log.command(transaction(update("refs/heads/main", 2, 1), packs=[pack(2)]))
    log.command(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    store.apply_batch(log.entries[2:], RecordingFiles())
