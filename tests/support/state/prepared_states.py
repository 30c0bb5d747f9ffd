"""State files that are built once and then copied, because many tests begin with the same ones."""

import contextlib
import functools
import tempfile
from pathlib import Path

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.state.store import StateStore
from quorepo.storage.disk.layout import GroupLayout


def create_state(layout, entries=()):
    """Creates a new group's folders, and the state that a store leaves after it has applied
    `entries`, which must add no packs. Returns their results.

    Tests of a state's creation, and those that patch what it depends on, use a store instead.
    """
    layout.create()
    files, results = _build(layout.group, tuple(entries))
    for name, content in files.items():
        with open(layout.state_dir / name, "xb") as file:
            file.write(content)
    return results


@functools.lru_cache(maxsize=32)
def _build(group, entries):
    with tempfile.TemporaryDirectory() as folder:
        layout = GroupLayout(Path(folder), group)
        layout.create()
        with contextlib.closing(StateStore.open(layout)) as store:
            results = store.apply_batch(entries, DiskActions(layout))
        assert not any(layout.repositories.iterdir()), "only the state is copied"
        return {path.name: path.read_bytes() for path in (store.path, layout.state_name)}, results
