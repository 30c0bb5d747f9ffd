"""An archive in a bucket that behaves as S3 is documented to, and in a folder on a real volume."""

import collections
import json
import os
import re
import socket
import ssl
import threading
import time
from datetime import timedelta
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from support.backup.archived_cluster import DAY_MS, now_ms
from support.backup.s3_servers import fake_s3, use_keys
from support.cli import runner
from support.mock_server import MockServer
from support.peer_certificates import authority, now

from quorepo.cluster.backup.archive.archive import Archive, parallel_map
from quorepo.cluster.backup.archive.bucket import Bucket, store_error
from quorepo.cluster.backup.archive.faults import ArchiveRefused, ArchiveUnavailable
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from quorepo.cluster.backup.archiver.archiver_tasks import _problem_of
from quorepo.cluster.peer.authority import issue_listener_certificate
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


def test_bucket_with_object_lock_accepts_writes_unless_checksums_are_turned_off(store, archive):
    store.has_object_lock = True
    assert archive.create("timelines/1")
    with pytest.raises(ArchiveRefused, match="set checksum_algorithm"):
        Bucket(f"{store.url}&checksum_algorithm=none").create("other", b"")


def test_documented_bucket_policies_allow_each_role_only_what_it_needs(
    store, site, backup, monkeypatch
):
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
    backup("purge gone --archive-only --yes")
    assert not site.holds(b"secret")
    archive = Archive.open(store.url)
    expire(archive, plan_expiry(archive, site.folder, now_ms=now_ms() + 2 * DAY_MS, keep_ms=1))


def test_parallel_transfers_of_large_objects_over_a_slow_link_do_not_time_out(store):
    """One object takes half of the timeout, and all together take twice the timeout."""
    bucket, data, names = Bucket(store.url, timeout_s=1), os.urandom(300_000), list("abcd")
    store.bytes_per_s = 2 * len(data)
    list(parallel_map(lambda name: bucket.create(name, data), names))
    assert list(parallel_map(bucket.get, names)) == [data] * len(names)


def test_read_survives_seconds_of_s3_throttling(store, archive):
    archive.create("timelines/1", b"first")
    until = time.monotonic() + 2
    store.refusal = lambda *_: time.monotonic() < until and (503, "SlowDown")
    assert archive.read("timelines/1") == b"first"


def test_the_environment_does_not_override_the_urls_endpoint(store, tmp_path, monkeypatch):
    with fake_s3(tmp_path / "other", monkeypatch) as other:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.url.partition("=")[2])
        Bucket(store.url).create("name", b"")
        assert (list(store.objects()), other.objects()) == (["name"], {})


def test_virtual_hosted_endpoint_without_the_bucket_name_is_refused(store, monkeypatch):
    by_host = "&virtual_hosted_style_request=true"
    assert Bucket(f"{store.url}/backup{by_host}").create("name", b"")
    with pytest.raises(ArchiveRefused, match="must name the bucket"):
        Bucket(store.url + by_host)
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    with pytest.raises(ArchiveRefused, match="must name the bucket"):
        Bucket(store.url)


def test_create_treats_access_denied_as_already_exists_unless_the_store_denies_all_writes(
    store, archive, monkeypatch
):
    store.denies_taken_names = True
    archive.bucket.check_conditional_writes()
    assert [archive.create("name"), archive.create("name")] == [True, False]
    store.refusal = lambda method, _: method == "PUT" and (403, "AccessDenied")
    with pytest.raises(ArchiveRefused):
        archive.bucket.check_conditional_writes()


@pytest.mark.parametrize(
    "line", ["list", "verify", "expire --keep 9d --yes", "purge app --archive-only --yes"]
)
def test_wrong_bucket_folder_or_credentials_are_reported_as_errors_not_outages(
    store, backup, tmp_path, monkeypatch, line
):
    assert "bucket does not exist" in backup(line, EXIT_FAILED, store.url.replace("//b", "//p"))
    assert "folder does not exist" in backup(line, EXIT_FAILED, str(tmp_path / "mistyped"))
    for keys in (("outsider",), ("operator", "mistyped")):
        use_keys(monkeypatch, *keys)
        assert "credentials are wrong" in backup(line, EXIT_FAILED)


def test_missing_bucket_is_reported_to_all_users_and_its_url_only_to_admins(store):
    with pytest.raises(ArchiveRefused) as caught:
        Bucket(store.url.replace("//backup", "//hidden")).get("timelines/1")
    problem = _problem_of(caught.value, "s3://hidden")
    assert problem.what == "the bucket does not exist"
    assert "hidden" in problem.detail
    assert "hidden" not in problem.next_step


def test_objects_in_cold_storage_are_reported(store, site, backup):
    site.push("app", b"large", inline=False)
    store.cold = set(store.objects("packs"))
    assert "cold storage" in backup("verify", EXIT_FAILED)


def test_missing_credentials_are_reported():
    """The words are those of the library's source; no test lets it look for credentials."""
    error = OSError("Error performing PUT http://host/latest/api/token in 1s - HTTP error")
    assert re.search("no credentials.*export-credentials", str(store_error("cannot read", error)))


def test_expired_session_is_reported_although_a_head_response_has_no_body(store, backup):
    store.refusal = lambda *_: (400, "ExpiredToken")
    assert "have expired" in backup("expire --keep 9d --yes", EXIT_FAILED)


class _Absent(BaseHTTPRequestHandler):
    """A store without objects."""

    def do_GET(self):
        self.send_error(404)

    def log_message(self, *_):
        pass


def test_untrusted_certificate_is_reported_with_a_way_to_trust_it(tmp_path, monkeypatch):
    issued = issue_listener_certificate(authority(), ["127.0.0.1"], now(), timedelta(days=1))
    (tmp_path / "own.pem").write_bytes(issued.certificate_pem + issued.key_pem)
    (tmp_path / "ca.pem").write_bytes(authority().certificate_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "own.pem")
    use_keys(monkeypatch, "operator")

    with MockServer(("127.0.0.1", 0), _Absent) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"s3://backup?endpoint=https://127.0.0.1:{server.server_port}"
        try:
            with pytest.raises(ArchiveRefused, match=r"does not trust.*SSL_CERT_FILE"):
                Bucket(url, timeout_s=4).get("name")

            monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
            assert Bucket(url).get("name") is None
            with pytest.raises(ArchiveRefused, match="is for another name"):
                Bucket(url.replace("127.0.0.1", "localhost"), timeout_s=4).get("name")
        finally:
            server.shutdown()


@pytest.mark.parametrize("name", ["missing", "empty"])
def test_ca_file_without_certificates_is_reported(tmp_path, monkeypatch, name):
    (tmp_path / "empty").touch()
    use_keys(monkeypatch, "operator")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / name))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)

    with pytest.raises(ArchiveRefused, match=r"no CA certificates.*SSL_CERT_FILE"):
        Bucket("s3://backup?endpoint=https://127.0.0.1:1")


def test_refused_connection_is_reported_as_an_outage(monkeypatch):
    use_keys(monkeypatch, "operator")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"s3://backup?endpoint=http://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(ArchiveUnavailable, match="Connection refused") as caught:
            Bucket(url, timeout_s=1).get("name")
    assert not isinstance(caught.value, ArchiveRefused)


def test_unknown_host_is_reported():
    """The words are those of the library."""
    why = "failed to lookup address information: Name or service not known"
    debug = f'ConnectError(\n "dns error",\n Custom {{\n kind: Uncategorized,\n error: "{why}",'
    error = OSError(f"HTTP error: error sending request\n\nDebug source:\n{debug}")
    assert why in str(store_error("cannot read", error))


@pytest.mark.parametrize(
    ("code", "is_refusal"),
    [("InvalidIdentityToken", True), ("AccessDenied", True), ("IDPCommunicationError", False)],
)
def test_sts_refusal_to_assume_the_iam_role_is_reported(code, is_refusal):
    """The words are those of the library for an answer of STS."""
    answer = '<ErrorResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><Error>'
    error = OSError(f"Error performing POST REDACTED: {answer}<Code>{code}</Code></Error>")
    named = store_error("cannot read", error)
    assert isinstance(named, ArchiveRefused) == ("refuses the role" in str(named)) == is_refusal


def test_full_store_is_reported():
    with pytest.raises(OSError, match="No space") as caught:
        Path("/dev/full").write_bytes(b"piece")
    assert store_error("cannot write", caught.value).cause == "the store is full"


def test_a_purge_reads_the_log_once(store, site, backup):
    site.work()
    reads = collections.Counter()
    store.on_request = lambda method, path: reads.update([(method, path.removeprefix("/backup/"))])
    backup("purge gone --archive-only --yes")
    segments = [name for name in store.objects("log") if "/segments/" in name]
    rewritten = [name for name in segments if reads["PUT", name]]
    assert len(rewritten) == 1
    assert {name: reads["GET", name] for name in segments} == {
        name: 1 + (name in rewritten) for name in segments
    }
    assert reads["GET", min(store.objects("log/1/1/bases"))] <= 2  # its record, by two readers
