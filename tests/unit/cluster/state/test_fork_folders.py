"""The entries of one batch share their syncs, and a fork's folder is whole or absent."""

import hashlib
import os
import random
from unittest import mock

import pytest
from support.forgetful_folder import ForgetfulFolder
from support.repositories.packing import git_bytes
from support.state.state_log import REPOSITORY, Log, pack, transaction, update
from support.state.swept_replica import stage_pack

from quorepo.cluster import apply
from quorepo.cluster.apply import DiskActions
from quorepo.cluster.state.machine.lookups.pack_table import is_needed
from quorepo.cluster.state.sums import checks
from quorepo.internal.v1 import log_pb2
from quorepo.storage import failpoints
from quorepo.storage.errors import FatalError


def inline(content):
    return log_pb2.PackAddition(
        digest=hashlib.sha256(content).digest(),
        index_digest=hashlib.sha256(b"index").digest(),
        pack_bytes=len(content),
        index_bytes=5,
        object_count=1,
        encoding=log_pb2.PACK_ENCODING_INLINE,
        pack=content,
        index=b"index",
    )


PACK = pack(1)
SMALL = inline(b"pack")
FORKS = [f"fork{number}" for number in range(10)]


@pytest.fixture
def log(layout, store):
    log = Log()
    stage_pack(layout, PACK.digest, b"pack", b"index")
    push = log.command(transaction(update("refs/heads/main", 1), packs=[PACK]))
    store.apply_batch([push], DiskActions(layout))
    return log


@pytest.fixture
def synced(log, layout, monkeypatch):
    """The paths that are synced, in their order."""
    paths, fsync = [], os.fsync

    def note(descriptor):
        paths.append(os.path.relpath(os.readlink(f"/proc/self/fd/{descriptor}"), layout.state_dir))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    return paths


def forks(log):
    return [fork(log, name) for name in FORKS]


def test_batch_of_forks_skips_fsync_of_durable_packs_and_syncs_the_parent_folder_last(
    layout, store, log, synced
):
    store.apply_batch(forks(log), DiskActions(layout))
    own = ("", "/objects", "/objects/pack")
    assert sorted(synced[:-1]) == sorted(
        [f"repositories/{name}.tmp{folder}" for name in FORKS for folder in own]
    )
    assert synced[-1] == "repositories"


def numbered_push(log, number):
    change = update(f"refs/heads/b{number}", number + 1)
    return log.command(transaction(change, packs=[inline(b"small %d" % number)]))


def fork(log, name, source_id=REPOSITORY):
    return log.command(log_pb2.ForkRepository(repository_id=name, source_id=source_id))


@pytest.mark.parametrize("durable_by", ["the periodic sync", "an earlier fork"])
def test_a_fork_of_many_durable_packs_needs_four_syncs(layout, store, log, synced, durable_by):
    files = DiskActions(layout)
    store.apply_batch([numbered_push(log, number) for number in range(30)], files)
    if durable_by == "an earlier fork":
        store.apply_batch([fork(log, "first")], files)
    else:
        files.sync()
    synced.clear()

    store.apply_batch([fork(log, "later")], files)

    assert len(synced) == 4
    assert len(os.listdir(layout.repository("later") / "objects/pack")) == 2 * 31


@pytest.mark.parametrize("seed", range(3))
def test_first_and_later_forks_survive_a_power_cut(layout, store, tmp_path_factory, seed):
    log, files = Log(), DiskActions(layout)
    aside = tmp_path_factory.mktemp("aside")
    with ForgetfulFolder(layout.state_dir, aside, random.Random(seed)) as disk:
        for entry in (
            numbered_push(log, 0),
            fork(log, "first"),
            fork(log, "second"),
            numbered_push(log, 1),
            fork(log, "third"),
            fork(log, "nested", "third"),
        ):
            store.apply_batch([entry], files)
        disk.lose_power()

    for name, count in {"first": 1, "second": 1, "third": 2, "nested": 2}.items():
        for content in (b"small %d" % number for number in range(count)):
            paths = layout.pack_paths(name, inline(content).digest)
            assert [path.read_bytes() for path in paths] == [content, b"index"]


def test_pack_of_deleted_forks_is_found_unneeded_without_checksumming_the_packs_table(
    layout, store, log, reader
):
    entries = forks(log)
    for name in (REPOSITORY, *FORKS):
        entries.append(log.command(log_pb2.DeleteRepository(repository_id=name)))
    store.apply_batch(entries, DiskActions(layout))

    with mock.patch.object(checks, "read_rows", wraps=checks.read_rows) as read_rows:
        assert not reader.read(lambda state: is_needed(state, PACK.digest, 1 << 60))

    hashed = {call.args[1].name for call in read_rows.call_args_list}
    assert hashed >= {"packs_by_digest", "repositories"}
    assert "packs" not in hashed


def small_push(log, repository_id=REPOSITORY):
    change = update("refs/heads/small", 2)
    return log.command(transaction(change, repository_id=repository_id, packs=[SMALL]))


@pytest.mark.parametrize("when", ["in the same batch", "before", "during", "after"])
def test_fork_syncs_an_inline_pack_unless_it_is_already_durable(
    layout, store, log, synced, monkeypatch, when
):
    files, entries = DiskActions(layout), [small_push(log), *forks(log)]
    if when != "in the same batch":
        store.apply_batch([entries.pop(0)], files)
    if when == "after":
        files.sync()
    synced.clear()

    if when == "during":
        monkeypatch.setattr(apply, "sync_packs", lambda *_: store.apply_batch(entries, files))
        files.sync()
    else:
        store.apply_batch(entries, files)

    expected = () if when == "after" else layout.pack_paths(REPOSITORY, SMALL.digest)
    others = {path for path in synced if path != "repositories" and "/fork" not in path}
    assert {layout.state_dir / path for path in others} == set(expected)
    assert all(layout.pack_paths(name, SMALL.digest)[0].exists() for name in FORKS)


@pytest.mark.parametrize("restarts", [False, True])
def test_first_pushes_to_forks_need_at_most_one_sync(layout, store, log, synced, restarts):
    files = DiskActions(layout)
    store.apply_batch(forks(log), files)
    synced.clear()
    pushes = [small_push(log, name) for name in FORKS]
    store.apply_batch(pushes, DiskActions(layout) if restarts else files)
    assert synced == ["repositories"] * restarts


def test_large_pushes_share_the_syncs_of_their_folders(layout, store, log, synced):
    pushes = []
    for number in range(2, 12):
        stage_pack(layout, pack(number).digest, b"pack", b"index")
        change = update(f"refs/heads/b{number}", number)
        pushes.append(log.command(transaction(change, packs=[pack(number)])))
    synced.clear()

    store.apply_batch(pushes, DiskActions(layout, on_placed=lambda _: synced.append("placed")))
    folders = ["quarantine", "repositories", f"repositories/{REPOSITORY}.git/objects/pack"]
    assert (sorted(synced[:3]), synced[3:]) == (folders, ["placed"] * 10)


def test_a_fork_takes_five_inodes_and_git_opens_it(layout, store, log):
    def inodes():
        return len({path.stat().st_ino for path in layout.repositories.rglob("*")})

    before = inodes()
    store.apply_batch(forks(log), DiskActions(layout))
    assert inodes() - before == 5 * len(FORKS)
    folder = layout.repository(FORKS[0])
    assert git_bytes("rev-parse", "--is-bare-repository", cwd=folder) == b"true\n"


def test_forks_that_were_half_made_are_finished_by_the_replay(layout, store, log):
    entries = forks(log)
    with (
        failpoints.enabled("layout.repository.before_rename", "error", first_hit=4),
        pytest.raises(FatalError),
    ):
        store.apply_batch(entries, DiskActions(layout))
    store.close()
    again = type(store).open(layout)
    again.apply_batch(entries, DiskActions(layout))
    again.close()
    assert not list(layout.repositories.glob("*.tmp"))
    for name in FORKS:
        paths = layout.pack_paths(name, PACK.digest)
        assert [path.read_bytes() for path in paths] == [b"pack", b"index"]


def test_batch_of_deletions_needs_only_two_fsyncs(layout, store, log, synced):
    store.apply_batch(forks(log), DiskActions(layout))
    synced.clear()
    deletions = [log.command(log_pb2.DeleteRepository(repository_id=name)) for name in FORKS]
    store.apply_batch(deletions, DiskActions(layout))
    assert synced == ["retired", "repositories"]
    assert all(layout.deleted_pack_paths(name, PACK.digest)[0].exists() for name in FORKS)
