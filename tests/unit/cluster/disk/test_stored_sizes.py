"""What a node says of how much it stores."""

import contextlib

import pytest
from prometheus_client import CollectorRegistry
from support.state.state_log import Log, RecordingFiles, pack, transaction, update

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk import stored_sizes
from quorepo.cluster.disk.stored_sizes import StoredSizes
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout

MAIN = "refs/heads/main"
PACK_BYTES = [pack(n).pack_bytes + pack(n).index_bytes for n in range(3)]


@pytest.fixture
def sizes(tmp_path):
    """Applies bodies of commands, and tells (repositories, bytes of packs)."""
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    store, log, registry = StateStore.open(layout), Log(1), CollectorRegistry()
    measured = StoredSizes({1: layout}, ClusterMetrics(registry))

    def apply(*bodies):
        store.apply_batch([log.command(body) for body in bodies], RecordingFiles())
        measured.measure()
        on_disk = sum(path.stat().st_size for path in layout.state_dir.glob("state.*"))
        assert registry.get_sample_value("quorepo_state_bytes", {"group": "1"}) == on_disk > 0
        names = ("quorepo_repositories", "quorepo_stored_pack_bytes")
        return tuple(registry.get_sample_value(name) for name in names)

    yield apply
    measured.close()
    store.close()


def test_a_pack_that_two_repositories_have_counts_once(sizes):
    assert sizes(transaction(update(MAIN, 1), packs=[pack(0), pack(1)])) == (1, sum(PACK_BYTES[:2]))
    other = transaction(update(MAIN, 1), packs=[pack(0), pack(2)], repository_id="other")
    assert sizes(other) == (2, sum(PACK_BYTES))


def test_deleted_repository_is_not_counted_but_its_retained_packs_are(sizes):
    sizes(transaction(update(MAIN, 1), packs=[pack(0)]))
    deletion = log_pb2.DeleteRepository(repository_id="r" * 32)
    assert sizes(deletion) == (0, PACK_BYTES[0])


def test_sizes_of_many_repositories_are_measured_over_several_intervals(sizes, monkeypatch):
    monkeypatch.setattr(stored_sizes, "_PAGE", 1)
    monkeypatch.setattr(stored_sizes, "_PAGES_MAX", 4)
    first = sizes(transaction(update(MAIN, 1), packs=[pack(0), pack(1)]))
    other = transaction(update(MAIN, 1), packs=[pack(0), pack(2)], repository_id="other")
    assert sizes(other) == first == (1, sum(PACK_BYTES[:2]))
    assert sizes(log_pb2.SetHead(repository_id="absent")) == (2, sum(PACK_BYTES))


@pytest.mark.parametrize("files_max", [1, 1000])
def test_retired_bytes_metric_counts_only_bytes_that_the_sweep_will_free(
    tmp_path, monkeypatch, files_max
):
    monkeypatch.setattr(stored_sizes, "_FILES_MAX", files_max)
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    first, second = (layout.retired / f"{name}.git/objects/pack" for name in "ab")
    first.mkdir(parents=True)
    second.mkdir(parents=True)
    (layout.retired_pack_folder / "merged.pack").write_bytes(bytes(7))
    (first / "own.pack").write_bytes(bytes(1))
    (first / "of-both.pack").write_bytes(bytes(10))
    (second / "of-both.pack").hardlink_to(first / "of-both.pack")
    (first / "of-a-living-fork.pack").write_bytes(bytes(100))
    (layout.repositories / "fork.pack").hardlink_to(first / "of-a-living-fork.pack")

    registry = CollectorRegistry()
    with (
        contextlib.closing(StateStore.open(layout)),
        contextlib.closing(StoredSizes({1: layout}, ClusterMetrics(registry))) as measured,
    ):
        for _ in range(10):
            measured.measure()

    for kind, size_bytes in (("replaced", 7), ("deleted", 11)):
        assert registry.get_sample_value("quorepo_retired_pack_bytes", {"kind": kind}) == size_bytes
