"""An archive in an S3 store that is unfit, slow, full, refuses, or gives old listings."""

import os
import threading

import pytest
from support.backup.archived_cluster import DAY_MS, id_of, now_ms
from support.backup.s3_servers import fake_s3

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable, ArchiveUnusable
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from quorepo.cluster.backup.archive.maintenance.archive_purge import purge
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.internal.v1 import archive_pb2


@pytest.fixture
def store(root, monkeypatch):
    with fake_s3(root, monkeypatch) as server:
        yield server


@pytest.fixture
def archive(store):
    return Archive.open(store.url)


@pytest.mark.parametrize("says_so", [True, False])
def test_store_without_conditional_writes_is_refused_with_a_clear_error(store, archive, says_so):
    archive.bucket = Bucket(store.url, timeout_s=2)  # the library repeats every 5xx
    store.ignores_conditions = True
    store.refusal = lambda *_: says_so and (501, "NotImplemented")
    with pytest.raises(ArchiveUnusable, match="s3://backup has no conditional writes"):
        claim(archive, archive_pb2.Timeline(number=1))
    assert not store.objects("timelines")


def test_a_slow_write_that_lands_after_its_timeout_harms_nothing(store, site, archive):
    site.push("app", b"one")
    patient, archive.bucket = archive.bucket, Bucket(store.url, timeout_s=0.2)
    awake = threading.Event()
    store.refusal = lambda method, name: "log/1/1/" in name and not awake.wait()
    try:
        with pytest.raises(ArchiveUnavailable):
            site.push("app", b"two")
    finally:
        awake.set()
    archive.bucket = patient
    site.push("app", b"three")
    assert site.restored("app") == {b"one", b"two", b"three"}


def test_log_segment_is_not_uploaded_while_a_full_store_refuses_its_pack(store, site, archive):
    site.push("app", b"one")
    patient, archive.bucket = archive.bucket, Bucket(store.url, timeout_s=4)
    store.refusal = lambda method, name: method == "PUT" and "packs" in name and (507, "Full")
    with pytest.raises(ArchiveUnavailable, match="Insufficient Storage"):
        site.push("app", b"two", inline=False)
    archive.bucket = patient
    assert site.restored("app") == {b"one"}
    store.refusal = lambda *_: None
    site.flush()
    assert site.restored("app") == {b"one", b"two"}


@pytest.mark.parametrize("kind", ["packs/", "states/", "segments/"])
def test_access_denied_during_verify_is_an_error_and_not_damage(store, site, kind):
    site.push("app", b"one", inline=False)
    site.base()
    store.refusal = lambda _, name: kind in name and (403, "AccessDenied")
    with pytest.raises(ArchiveUnavailable, match="AccessDenied"):
        site.verify(record=True)


def test_s3_signature_error_message_omits_the_aws_session_token(store, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "secret-session")
    store.refusal = lambda *_: (403, "SignatureDoesNotMatch")
    with pytest.raises(ArchiveUnavailable, match="SignatureDoesNotMatch") as caught:
        Archive.open(store.url).read("timelines/1")
    assert "secret" not in str(caught.value)


def test_credentials_may_end_with_a_newline(store, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, os.environ[name] + "\n")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "session\r\n")
    Archive.open(store.url).create("timelines/1")
    assert store.objects()


def test_stale_store_listing_misleads_neither_expiry_nor_purge(store, site, archive):
    def run(in_days):
        later_ms = now_ms() + in_days * DAY_MS
        expire(archive, plan_expiry(archive, site.folder, now_ms=later_ms, keep_ms=DAY_MS))

    site.work()
    run(0)
    store.old_listing = store.objects()
    site.push("new", b"old and large", inline=False)
    site.push("leak", b"small secret")
    site.push("leak", b"large secret", inline=False)
    site.delete("leak")
    site.base()
    purge(archive, id_of("leak"), site.folder)
    run(2)
    assert site.restored("new") == {b"old and large"}
    store.old_listing = None
    assert not any(map(site.holds, [b"old and small", b"small secret", b"large secret"]))
    assert not site.verify().findings


def test_a_restore_asks_a_distant_store_for_many_objects_at_once(store, site):
    contents = {b"%d" % number for number in range(32)}
    for content in contents:
        site.push("app", content, inline=False)
    barrier = threading.Barrier(len(contents), timeout=60)
    store.on_request = lambda _method, path: "/packs/" in path and barrier.wait()
    assert site.restored("app") == contents
