"""An archive in a bucket that behaves as S3 is documented to, and in a folder on a real volume."""

import collections
import json
import os
import re
import time
from pathlib import Path

import pytest
from support.backup.archived_cluster import DAY_MS, now_ms
from support.backup.s3_servers import fake_s3, use_keys
from support.cli import runner

from quorepo.cluster.backup.archive.bucket import Bucket, store_error
from quorepo.cluster.backup.archive.faults import ArchiveRefused
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from quorepo.cluster.backup.archive.vault import Archive, parallel_map
from quorepo.cluster.backup.archiver.archiver_tasks import _problem_of
from quorepo.rpc.cli.common.failures import EXIT_FAILED

PAGE = Path(__file__).parents[5] / "docs/backup.md"


@pytest.fixture
def store(root, monkeypatch):
    with fake_s3(root, monkeypatch) as server:
        yield server


@pytest.fixture
def archive(store):
    return Archive.open(store.url)


@pytest.fixture
def backup(store, tmp_path):
    def run(line, code=0, url=store.url):
        # Without a token, no command connects to a cluster.
        result = runner(tmp_path, "")("backup", *line.split(), "--from", url, QUOREPO_TOKEN=None)
        assert result.exit_code == code, (result.stdout, result.stderr, result.exception)
        return result.stdout + result.stderr

    return run


def test_a_bucket_with_object_lock_takes_writes(store, archive):
    store.has_object_lock = True
    assert archive.create("timelines/1")
    with pytest.raises(ArchiveRefused, match="set checksum_algorithm"):
        Bucket(f"{store.url}&checksum_algorithm=none").create("other", b"")


def test_the_printed_policies_allow_each_job_and_no_more(store, site, backup, monkeypatch):
    page = PAGE.read_text().replace("company-backups/git", "backup")
    texts = re.findall(r"```json\n(.*?)```", page.replace("company-backups", "backup"), re.S)
    store.policies.update(zip(("node", "expiry"), map(json.loads, texts), strict=True))
    use_keys(monkeypatch, "node")
    site.archive.bucket = bucket = Bucket(store.url)
    bucket.check_conditional_writes()
    site.push("gone", b"secret")
    site.delete("gone")
    site.base()
    assert not site.verify(record=True).findings
    for forbidden in (lambda name: bucket.replace(name, b"junk"), bucket.delete):
        with pytest.raises(ArchiveRefused, match="denies access"):
            forbidden("timelines/1")
    use_keys(monkeypatch, "expiry")
    backup("purge gone --yes")
    assert not site.holds(b"secret")
    archive = Archive.open(store.url)
    expire(archive, plan_expiry(archive, site.folder, now_ms=now_ms() + 2 * DAY_MS, keep_ms=1))


def test_large_objects_pass_a_slow_link(store):
    """One object takes half of the timeout, and all together take twice the timeout."""
    bucket, data, names = Bucket(store.url, timeout_s=1), os.urandom(300_000), list("abcd")
    store.bytes_per_s = 2 * len(data)
    list(parallel_map(lambda name: bucket.create(name, data), names))
    assert list(parallel_map(bucket.get, names)) == [data] * len(names)


def test_seconds_of_slow_down_end_no_command(store, archive):
    archive.create("timelines/1", b"first")
    until = time.monotonic() + 2
    store.refusal = lambda *_: time.monotonic() < until and (503, "SlowDown")
    assert archive.read("timelines/1") == b"first"


def test_the_environment_does_not_override_the_urls_endpoint(store, tmp_path, monkeypatch):
    with fake_s3(tmp_path / "other", monkeypatch) as other:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.url.partition("=")[2])
        Bucket(store.url).create("name", b"")
        assert (list(store.objects()), other.objects()) == (["name"], {})


def test_the_bucket_is_never_dropped_from_the_address(store, monkeypatch):
    by_host = "&virtual_hosted_style_request=true"
    assert Bucket(f"{store.url}/backup{by_host}").create("name", b"")
    with pytest.raises(ArchiveRefused, match="must name the bucket"):
        Bucket(store.url + by_host)
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    with pytest.raises(ArchiveRefused, match="must name the bucket"):
        Bucket(store.url)


def test_a_taken_name_may_be_denied_but_a_reader_is_no_writer(store, archive, monkeypatch):
    store.denies_taken_names = True
    archive.bucket.check_conditional_writes()
    assert [archive.create("name"), archive.create("name")] == [True, False]
    store.refusal = lambda method, _: method == "PUT" and (403, "AccessDenied")
    with pytest.raises(ArchiveRefused):
        archive.bucket.check_conditional_writes()


@pytest.mark.parametrize("line", ["list", "verify", "expire --keep 9d --yes", "purge app --yes"])
def test_mistakes_are_named_and_are_no_outage(store, backup, tmp_path, monkeypatch, line):
    assert "bucket does not exist" in backup(line, EXIT_FAILED, store.url.replace("//b", "//p"))
    assert "folder does not exist" in backup(line, EXIT_FAILED, str(tmp_path / "mistyped"))
    for keys in (("outsider",), ("operator", "mistyped")):
        use_keys(monkeypatch, *keys)
        assert "credentials are wrong" in backup(line, EXIT_FAILED)


def test_a_node_names_a_missing_bucket_to_all_and_its_url_only_to_admins(store):
    with pytest.raises(ArchiveRefused) as caught:
        Bucket(store.url.replace("//backup", "//hidden")).get("timelines/1")
    problem = _problem_of(caught.value, "s3://hidden")
    assert problem.what == "the bucket does not exist"
    assert "hidden" in problem.detail
    assert "hidden" not in problem.next_step


def test_cold_storage_is_named(store, site, backup):
    site.push("app", b"large", inline=False)
    store.cold = set(store.objects("packs"))
    assert "cold storage" in backup("verify", EXIT_FAILED)


def test_missing_credentials_are_named():
    """The words are those of the library's source; no test lets it look for credentials."""
    error = OSError("Error performing PUT http://host/latest/api/token in 1s - HTTP error")
    assert re.search("no credentials.*export-credentials", str(store_error("cannot read", error)))


def test_a_full_store_is_named():
    with pytest.raises(OSError, match="No space") as caught:
        Path("/dev/full").write_bytes(b"piece")
    assert store_error("cannot write", caught.value).cause == "the store is full"


def test_a_purge_reads_the_log_once(store, site, backup):
    site.work()
    reads = collections.Counter()
    store.on_request = lambda method, path: reads.update([(method, path.removeprefix("/backup/"))])
    backup("purge gone --yes")
    segments = [name for name in store.objects("log") if "/segments/" in name]
    rewritten = [name for name in segments if reads["PUT", name]]
    assert len(rewritten) == 1
    assert {name: reads["GET", name] for name in segments} == {
        name: 1 + (name in rewritten) for name in segments
    }
    assert reads["GET", min(store.objects("log/1/1/bases"))] <= 2  # its record, by two readers
