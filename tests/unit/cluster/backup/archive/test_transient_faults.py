"""Requests to a bucket are retried after a transient fault, but not after a refusal."""

import contextlib
import itertools
import json
import os
import shutil
import threading
from http.server import BaseHTTPRequestHandler

import pytest
from support.backup.archived_cluster import DAY_MS, now_ms
from support.backup.played_core import Node, back_up
from support.backup.s3_servers import FAULTS, SILENCES, fake_s3
from support.mock_server import MockServer, request_body
from support.state.state_log import Machine

from quorepo.cluster.backup.archive import bucket as bucket_module
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.bucket import Bucket, store_error
from quorepo.cluster.backup.archive.faults import (
    ArchiveRefused,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry

READS, CHANGES = ("GET", "HEAD"), ("PUT", "POST", "DELETE")


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(bucket_module, "_PAUSE_S_MIN", 0.001)


@pytest.fixture
def store(root, monkeypatch):
    with fake_s3(root, monkeypatch) as server:
        yield server


def fail_once(store, fault, number=0, methods=READS + CHANGES):
    """Makes the request `number` of these methods fail. Returns a list that then has it."""
    counter, failed = itertools.count(), []

    def decide(*request):
        if request[0] not in methods or next(counter) != number:
            return None
        failed.append(request)
        return fault

    store.fault = decide
    return failed


@pytest.fixture(params=[CHANGES, pytest.param(READS, marks=pytest.mark.slow)], ids="+".join)
def methods(request):
    return request.param


def at_each_request(store, methods):
    """Yields with a fault at the first request, then at the second, until none is left."""
    for number in itertools.count():
        failed = fail_once(store, "late reset", number, methods)
        yield failed
        if not failed:
            assert number > 5
            return


def test_a_backup_survives_a_fault_at_any_request(store, methods, archive, root, tmp_path):
    remote = Archive.open(store.url)
    with Machine() as machine:
        node = Node(tmp_path / "node", machine, archive)
        node.push()
        for failed in at_each_request(store, methods):
            shutil.rmtree(root)
            root.mkdir()
            node.archive = remote
            led = node.lead()
            led.keep_restorable([])
            assert not led.progress().gap, failed

            node.archive = archive  # the same files, without the server
            node.check_restores()
        assert not back_up(node.lead()).progress().gap


def test_an_expiry_survives_a_fault_at_any_request(store, methods, site, archive, root, tmp_path):
    def run(opened):
        plan = plan_expiry(opened, site.folder, now_ms=start_ms, keep_ms=DAY_MS)
        expire(opened, plan)
        return plan

    site.push("gone", b"old")
    site.delete("gone")
    site.pass_days(10)
    site.push("app", b"kept")
    site.base()
    site.pass_days(10)
    start_ms = now_ms()
    run(archive)
    site.pass_days(10)  # the marks are now old enough, and the next base outdates this one
    site.push("app", b"last")
    site.base()
    site.pass_days(0)

    before = shutil.copytree(root, tmp_path / "before")
    plan = run(archive)
    assert all((plan.bases_to_delete, plan.to_mark, plan.to_delete))
    assert site.restored("app") == {b"kept", b"last"}
    expected, remote = store.objects().keys(), Archive.open(store.url)

    for failed in at_each_request(store, methods):
        shutil.rmtree(root)
        shutil.copytree(before, root)
        if methods == READS:
            run(remote)
        else:
            expire(remote, plan)  # planning only reads
        assert store.objects().keys() == expected, failed


@pytest.mark.parametrize("fault", FAULTS + SILENCES)
def test_each_kind_of_request_is_retried(store, fault):
    bucket = Bucket(store.url, timeout_s=0.5 if fault in SILENCES else bucket_module.TIMEOUT_S)
    requests = [
        (lambda: bucket.create("a/b/own", b"first"), True),
        (lambda: bucket.create("a/b/own", b"of another writer"), False),
        (lambda: bucket.get("a/b/own"), b"first"),
        (lambda: bucket.replace("a/b/own", b"second"), None),
        (lambda: bucket.get("a/b/own"), b"second"),
        (lambda: bucket.exists("a/b/own"), True),
        (lambda: [one.name for one in bucket.listing("a")], ["a/b/own"]),
        (lambda: bucket.folders("a"), ["b"]),
        (lambda: bucket.delete("a/b/own"), None),
        (lambda: bucket.exists("a/b/own"), False),
    ]
    for request, result in requests[: 2 if fault == "409" else None]:  # only writes conflict
        failed = fail_once(store, fault)
        assert request() == result, failed
        assert failed


def test_rewriting_a_marker_object_tolerates_a_retention_error_but_not_access_denied(store):
    archive = Archive.open(store.url)
    store.refusal = lambda *_: (403, "RetentionPolicyNotMet")
    archive.renew_mark("name", "purged")

    store.refusal = lambda *_: (403, "AccessDenied")
    with pytest.raises(ArchiveRefused):
        archive.renew_mark("name", "purged")


def test_retried_create_recognizes_its_own_object_if_the_store_denies_overwrites(store):
    store.denies_taken_names, bucket = True, Bucket(store.url)
    for data, is_own in ((b"own", True), (b"other", False)):
        fail_once(store, "late reset")
        assert bucket.create("name", data) == is_own


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("fault", ["reset", "late reset"])
def test_conditional_write_support_is_detected_correctly_when_a_request_is_retried(
    store, root, fault, number
):
    fail_once(store, fault, number)
    Bucket(store.url).check_conditional_writes()

    shutil.rmtree(root)
    store.ignores_conditions = True
    fail_once(store, fault, number)
    with pytest.raises(ArchiveUnusable):
        Bucket(store.url).check_conditional_writes()


def test_interrupted_listing_resumes_after_its_last_page(store, root):
    names = [f"a/{number:04}" for number in range(1010)]
    (root / "a").mkdir(parents=True)
    for name in names:
        (root / name).touch()

    failed = fail_once(store, "cut body", 1)
    assert [one.name for one in Bucket(store.url).listing("a")] == names
    assert failed

    listing = store.listing
    store.listing = lambda query: listing(query).replace(b"a/0000", b"a/9999")
    fail_once(store, "cut body", 1)
    with pytest.raises(ArchiveUnavailable):  # without an order, it cannot know what is left
        list(Bucket(store.url).listing("a"))


@pytest.mark.parametrize("fault", ["reset", "silence"])
def test_persistent_fault_is_reported_as_an_outage(store, fault):
    store.fault = lambda *_: fault
    with pytest.raises(ArchiveUnavailable) as caught:
        Bucket(store.url, timeout_s=1).delete("name")
    assert not isinstance(caught.value, ArchiveRefused)


class _Azure(BaseHTTPRequestHandler):
    """Answers batch deletions with the server's `statuses`, and refuses requests for a token."""

    def do_POST(self):
        request_body(self)
        status, kind = 400, "application/json"
        answer = b'{"error_description": "AADSTS70021: No matching federated identity record"}'
        if "comp=batch" in self.path:
            status, kind = 202, "multipart/mixed; boundary=b"
            answer = (
                b"--b\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\n"
                b"HTTP/1.1 %d Words\r\n\r\n\r\n--b--\r\n" % self.server.statuses.pop(0)
            )
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


@pytest.fixture
def azure(monkeypatch):
    """A container. It has a key, without which obstore would ask a cloud's metadata service."""
    for name in list(os.environ):
        if name.startswith(("AZURE_", "IDENTITY_", "MSI_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "bWFkZS11cA==")
    with MockServer(("127.0.0.1", 0), _Azure) as server:
        server.address = f"http://127.0.0.1:{server.server_port}"
        server.url = f"az://backup?account_name=example&endpoint={server.address}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("status", [500, 503, 401, 403])
def test_batch_delete_retries_a_5xx_and_fails_on_a_4xx(azure, status):
    azure.statuses, is_refusal = [status, 202], status < 500
    with pytest.raises(ArchiveRefused) if is_refusal else contextlib.nullcontext():
        Bucket(azure.url).delete("name")
    assert len(azure.statuses) == is_refusal


def test_an_azure_key_may_end_with_a_newline(azure, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "bWFkZS11cA==\n")
    azure.statuses = [202]
    Bucket(azure.url).delete("name")
    assert not azure.statuses


def test_malformed_azure_key_or_missing_account_is_a_permanent_error_not_an_outage(
    azure, monkeypatch
):
    with pytest.raises(ArchiveRefused, match="account_name"):
        Bucket(azure.url.replace("account_name=example&", ""))
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "not base64")
    with pytest.raises(ArchiveRefused, match="credentials are wrong"):
        Bucket(azure.url)


def test_unreadable_or_rejected_azure_workload_token_is_a_permanent_error_not_an_outage(
    azure, tmp_path, monkeypatch
):
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_KEY")
    monkeypatch.setenv("AZURE_CREDENTIAL_TYPE", "workload_identity")  # and never the machine's
    monkeypatch.setenv("AZURE_AUTHORITY_HOST", azure.address)
    monkeypatch.setenv("AZURE_CLIENT_ID", "client")
    monkeypatch.setenv("AZURE_TENANT_ID", "tenant")
    monkeypatch.setenv("AZURE_FEDERATED_TOKEN_FILE", str(tmp_path / "token"))
    with pytest.raises(ArchiveRefused, match="token is unreadable"):
        Bucket(azure.url).get("name")

    (tmp_path / "token").write_text("made-up")
    with pytest.raises(ArchiveRefused, match=r"token service.*AADSTS70021"):
        Bucket(azure.url).get("name")


def test_malformed_google_key_is_a_permanent_error_not_an_outage(tmp_path, monkeypatch):
    """Opening a bucket sends no request."""
    key = {"type": "service_account", "private_key": "x", "private_key_id": "1", "client_email": ""}
    (tmp_path / "key.json").write_text(json.dumps(key))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "key.json"))
    with pytest.raises(ArchiveRefused, match="Google credentials file"):
        Bucket("gs://backup")


@pytest.mark.parametrize(
    ("words", "is_refusal"),
    [
        ("400 Bad Request: <Error><Code>KMS.DisabledException</Code>", True),
        ("400 Bad Request: <Error><Code>KMS.ThrottlingException</Code>", False),
        ("Error performing token request: … status code: 400 Bad Request: invalid_grant", True),
        ("Error performing token request: … status code: 503 Service Unavailable", False),
    ],
)
def test_disabled_kms_key_or_invalid_grant_is_a_permanent_error_but_throttling_is_not(
    words, is_refusal
):
    assert isinstance(store_error("cannot read", OSError(words)), ArchiveRefused) == is_refusal
