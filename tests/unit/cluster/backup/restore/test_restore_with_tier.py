"""A whole restore keeps a `stored` row only for a file that the tier and the archive have."""

import shutil

import click
import pytest
from support.backup.lost_cluster import NewNode, contents, id_of
from support.every_failpoint import at_every_failpoint
from support.state.state_log import replacement

from quorepo.cluster.backup.archive import unpacking
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.blob_copies import Blob, is_intact, upload
from quorepo.cluster.backup.archive.needed_files import needed_files
from quorepo.cluster.backup.archive.tier_store import TierStore
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.cli.backup.archive_options import ArchiveOptions
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.restore.cluster import RestoreOptions, restore_demo


class Tier:
    """The tier of the lost cluster. `cold` has a stored pack and LFS file, `warm` a new pack."""

    def __init__(self, lost):
        self.lost, self.root = lost, lost.folder / "tier"
        self.store = TierStore.open(self.root.as_uri(), create=True)
        self.id = self.store.claim("tested")
        self.pack = lost.create("cold")
        lost.storage.upload(id_of("cold"), b"large")
        self.before = lost.save()
        lost.storage.apply(log_pb2.EnableTier(tier_id=self.id))
        self.files = self.store_all()
        self.warm = lost.create("warm")
        lost.save()

    def store_all(self):
        files = [file for _, file in needed_files(self.lost.storage.connection)]
        for file in files:
            blob, places = Blob.of_pack(file), self.lost.storage.places("", file.digest)
            assert self.store.put(blob, places)
            assert upload(self.lost.archive, blob, places)
        names = [file.digest for file in files]
        self.lost.storage.apply(log_pb2.Stored(tier_id=self.id, epoch=1, names=names))
        return files

    def has_all(self, store):
        marks, blobs = store.marks(), map(Blob.of_pack, self.files)
        return all(is_intact(store, blob, blob.current_copy(marks)) for blob in blobs)

    def piece(self, root):
        return next(root.glob(f"packs/*/{self.pack.digest.hex()}*"))


@pytest.fixture
def tier(lost):
    return Tier(lost)


def with_tier(node, root):
    node.environment["QUOREPO_TIER__URL"] = root.as_uri()
    return node


def names(node, table):
    return {name for (name,) in node.rows(f"SELECT name FROM {table}", 1)}


def on_disk(node):
    files = [*node.data.rglob("*.pack"), *node.data.glob("groups/1/lfs/*/*")]
    return sorted(path.read_bytes() for path in files)


def only_warm_came(node, tier):
    assert on_disk(node) == [b"warm 1"]
    assert names(node, "stored") == {file.digest for file in tier.files}
    assert names(node, "backlog") == {tier.warm.digest}
    assert node.rows("SELECT stored_files, backlog_files, new_bytes FROM tier", 1) == [(2, 1, 0)]


def test_restore_leaves_tiered_files_in_the_tier_and_registers_the_new_cluster_there(tier, heir):
    before = contents(tier.root)
    assert with_tier(heir, tier.root).run("--dry-run").exit_code == 0
    assert contents(tier.root) == before
    tier.piece(tier.lost.root).write_bytes(b"a download would notice")
    report = heir.restore()
    only_warm_came(heir, tier)
    assert heir.rows("SELECT tier_id FROM tier", 1) == [(tier.id,)]
    assert tier.store.clusters() == {"tested", report["cluster_id"]}


def test_pack_marked_for_expiry_during_the_restore_is_uploaded_to_the_tier_again(tier, node):
    copy = next(Blob.of_pack(tier.pack).copy_names())

    def expire(hit):
        if hit == "restore.tier.after_register":
            assert len(tier.store.clusters()) == 2
            (tier.root / "marks" / copy).parent.mkdir(parents=True)
            (tier.root / "marks" / copy).touch()

    with at_every_failpoint(expire):
        with_tier(node, tier.root).restore()
    tier.store.bucket.delete(f"{copy}.0")
    only_warm_came(node, tier)
    assert tier.has_all(tier.store)


def test_a_lost_tier_is_filled_from_the_archive_also_after_a_kill(tier, heir):
    shutil.rmtree(tier.root)
    assert "the folder does not exist" in with_tier(heir, tier.root).refusal("--yes")
    tier.root.mkdir()
    heir.kill_at("restore.tier.after_batch")
    assert timeline_numbers(tier.lost.archive) == [1]
    heir.restore()
    only_warm_came(heir, tier)
    assert tier.has_all(tier.store)
    assert heir.rows("SELECT tier_id FROM tier", 1) == [(tier.store.read("tier"),)] != [(tier.id,)]


def test_new_archive_gets_all_tiered_files_even_those_only_in_the_tier(tier, tmp_path):
    tier.piece(tier.lost.root).unlink()
    url = (tmp_path / "other").as_uri()
    node = with_tier(NewNode(tmp_path / "n", tier.lost.root, backup_url=url), tier.root)
    assert node.restore()["whole"]
    only_warm_came(node, tier)
    assert tier.has_all(Archive.open(url))


def test_file_missing_from_tier_and_archive_is_reported_and_needs_allow_partial(tier, node):
    for root in (tier.root, tier.lost.root):
        tier.piece(root).unlink()
    for option in ("--dry-run", "--yes"):
        assert "cold: packs/" in with_tier(node, tier.root).refusal(option)
    node.restore("--allow-partial")
    assert tier.pack.digest in names(node, "backlog") - names(node, "stored")


@pytest.mark.parametrize("is_lost", [False, True])
def test_tiered_merged_pack_is_replaced_by_its_source_packs_only_if_it_is_lost(
    lost, tier, node, is_lost
):
    merge = replacement([], [], repository_id=id_of("warm"))
    merge.removed.extend([tier.warm.digest, lost.push("warm", 2).digest])
    merge.added.append(merged := lost.storage.pack(b"merged"))
    assert not lost.storage.rejection(merge)
    tier.store_all()
    lost.save()
    for path in lost.folder.glob(f"*/packs/*/{merged.digest.hex()}*") if is_lost else ():
        path.unlink()
    assert with_tier(node, tier.root).restore()["whole"]
    assert on_disk(node) == [b"warm 1", b"warm 2"] * is_lost
    assert names(node, "backlog") == set(merge.removed if is_lost else ())
    assert (merged.digest in names(node, "stored")) != is_lost


def test_without_a_tier_url_all_files_are_restored_to_disk(tier, node):
    assert "no tier.url" in node.restore()["notes"][0]
    assert on_disk(node) == [b"cold 1", b"large", b"warm 1"]
    assert not any(node.rows(f"SELECT 1 FROM {one}", 1) for one in ("tier", "stored", "backlog"))


def test_restore_to_a_time_before_the_tier_was_enabled_still_adopts_the_tier(tier, node):
    with_tier(node, tier.root).restore("--at", tier.before)
    assert node.rows("SELECT tier_id, stored_files, backlog_files FROM tier", 1) == [
        (tier.id, 0, 2)
    ]


def test_wrong_tier_url_or_key_is_refused_and_changes_nothing(tier, heir, tmp_path):
    TierStore.open((tmp_path / "foreign").as_uri(), create=True).claim("outsider")
    (key := tmp_path / "key").write_text("ab" * 32)
    key.chmod(0o600)
    TierStore.open((tmp_path / "sealed").as_uri(), key, create=True).claim("tested")
    stores = [tmp_path / name for name in ("foreign", "sealed", "archive")]
    before = list(map(contents, stores))
    for root, cause in zip(stores, ("another cluster", "key", "is not empty"), strict=True):
        assert cause in with_tier(heir, root).refusal("--yes")
    assert list(map(contents, stores)) == before
    assert not (heir.data / "restoring").exists()


def test_trial_restore_refuses_the_real_tier_and_accepts_a_separate_one(
    tier, node, tmp_path, monkeypatch
):
    options = RestoreOptions(ArchiveOptions(tier.lost.root.as_uri()), None)
    before = contents(tier.root)
    monkeypatch.setenv("QUOREPO_TIER__URL", tier.root.as_uri())
    with (
        click.Context(click.Command("demo")),
        pytest.raises(Failure, match="a rehearsal must not use the tier"),
    ):
        restore_demo(options, node.config)
    (own := tmp_path / "own").mkdir()
    monkeypatch.setenv("QUOREPO_TIER__URL", own.as_uri())
    with click.Context(click.Command("demo")):
        restore_demo(options, node.config)
    only_warm_came(node, tier)
    assert tier.has_all(TierStore.open(own.as_uri()))
    assert contents(tier.root) == before


def test_refilling_a_lost_tier_needs_disk_space_for_one_file_only(lost, tier, node, monkeypatch):
    for number in range(5):
        lost.storage.upload(id_of("cold"), bytes([number]) * 2**18)
    tier.files = tier.store_all()
    lost.save()
    shutil.rmtree(tier.root)
    tier.root.mkdir()
    monkeypatch.setattr(unpacking, "_BATCH_BYTES", 1)
    put, on_the_disk = TierStore.put, []

    def counted(*arguments):
        on_the_disk.append(len(list(node.data.rglob("*.lfs"))))
        return put(*arguments)

    monkeypatch.setattr(TierStore, "put", counted)
    assert with_tier(node, tier.root).restore()["needed_bytes"] < 2 * 2**18
    assert (max(on_the_disk), on_disk(node)) == (1, [])
    assert tier.has_all(tier.store)
