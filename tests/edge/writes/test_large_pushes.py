"""A large pack is checked, and offered to the peers, while its client still sends it."""

import contextlib
import dataclasses
import hashlib

import pytest
from support.git import clone, git
from support.large_pushes import MIB, pushing, random_push
from support.raw_http import push
from support.waiting import eventually

from quorepo.rpc.edge.writes import overlap
from quorepo.storage.processes.sampler import FOLDER_VARIABLE


@pytest.fixture(scope="module")
def server(api):
    return api.under_test


@pytest.fixture(autouse=True)
def news(server, monkeypatch):
    """What the core is told about uploads."""
    told = []

    async def note(request, timeout_s):
        told.append(request)

    monkeypatch.setattr(server.core, "replicate_upload", note)
    yield told
    eventually(lambda: not checks(server), what="the checks' processes end")


def checks(server):
    """Returns how many processes outside the pool run a job."""
    return sum(pool.running for pool in set(server.edge.pools.workers._extras))


def quarantined(server):
    return set(server.edge.replica.states.layout(1).quarantine.iterdir())


@contextlib.contextmanager
def stalled(server, path, body):
    """Yields a push whose check has begun, and whose client has sent only 5 MiB."""
    before = checks(server)
    with pushing(server.url(path), body) as sending:
        sending.send(5 * MIB)
        eventually(lambda: checks(server) > before, what="the check begins")
        yield sending


@pytest.mark.parametrize("kind", ["whole", "thin", "thin, to a fork", "followed by a flush"])
def test_a_pack_that_is_checked_while_it_arrives_is_stored_intact(
    server, client, path, tmp_path, news, kind
):
    push(server, path, random_push(0)[0])
    if "fork" in kind:
        client.repositories.fork(path, path := f"{path}-fork")
    body, accepted = random_push(8, is_thin="thin" in kind)

    with stalled(server, path, body + b"0000" * ("flush" in kind)) as sending:
        eventually(lambda: any(one.readable_bytes > 3 * MIB for one in news))
        assert sending.finish().report() == ["unpack ok", accepted]

    added = server.core.replicated[-1]
    assert max(one.readable_bytes for one in news) <= added.thin_bytes
    stored = next(server.edge.config.node.data_dir.rglob(f"pack-{added.digest.hex()}.pack"))
    assert hashlib.sha256(stored.read_bytes()).digest() == added.digest
    git("verify-pack", str(stored))
    git("fsck", "--strict", cwd=clone(server.url(path), tmp_path / "copy", "--mirror"))


def test_stalled_clients_delay_no_other_push(server, path):
    with contextlib.ExitStack() as stack:
        for _ in range(server.edge.config.workers.count):
            stack.enter_context(stalled(server, path, random_push(6)[0]))
        assert server.edge.pools.workers.running == 0
        for files in (0, 6):
            body, accepted = random_push(files)
            assert accepted in push(server, path, body).report()


def test_bad_object_aborts_replication_before_the_upload_ends(server, path, news):
    before = quarantined(server)
    with pushing(server.url(path), random_push(8, name=b".git")[0]) as sending:
        sending.send(5 * MIB)
        eventually(lambda: any(one.abandoned for one in news), what="the copies end")
        assert "hasDotgit" in sending.finish().report()[0]
    assert quarantined(server) == before


@pytest.mark.parametrize("damaged_at", [-1, -2 * MIB, 2 * MIB])
def test_large_corrupt_pack_is_refused_with_a_checksum_error_and_leaves_no_files(
    server, path, damaged_at
):
    before, body = quarantined(server), bytearray(random_push(8)[0])
    body[damaged_at] ^= 1
    with stalled(server, path, body) as sending:
        assert "pack is corrupted (SHA1 mismatch)" in sending.finish().report()[0]
    assert quarantined(server) == before


def test_client_disconnect_aborts_replication_and_leaves_no_files(server, path, news):
    before = quarantined(server)
    with stalled(server, path, random_push(8)[0]):
        pass
    eventually(lambda: any(one.abandoned for one in news), what="the copies end")
    eventually(lambda: quarantined(server) == before)


def test_pack_over_max_push_bytes_is_refused_and_not_kept(server, client, path):
    push(server, path, random_push(0)[0])
    client.rules.set(path, "*", max_push_bytes=MIB)
    before = quarantined(server)
    with stalled(server, path, random_push(6)[0]) as sending:
        assert sending.finish().report()[1].startswith("ng ")
    assert quarantined(server) == before


@pytest.mark.parametrize("limit", ["max_file_bytes", "max_total_bytes"])
def test_pack_that_a_rule_or_quota_refuses_is_not_replicated(server, client, path, news, limit):
    client.rules.set(f"{path}/", "*", **{limit: MIB // 2})
    replicated = len(server.core.replicated)
    with stalled(server, f"{path}/app", random_push(6)[0]) as sending:
        assert "prohibited by" in sending.finish().report()[1]
    assert len(server.core.replicated) == replicated
    eventually(lambda: any(one.abandoned for one in news), what="the copies end")


def test_replicated_pack_counts_once_against_a_quota(server, client, path):
    client.rules.set(f"{path}/", "*", max_total_bytes=3 * MIB, max_repositories=1)
    body, accepted = random_push(2)
    assert accepted in push(server, f"{path}/app", body).report()


def test_streaming_pack_check_yields_to_a_job_waiting_for_memory(
    server, path, monkeypatch, tmp_path
):
    body, accepted = random_push(6)
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    with stalled(server, path, body) as sending:
        monkeypatch.setattr(overlap, "waiting_jobs", lambda folder: 1)
        eventually(lambda: not checks(server), what="the check ends")
        assert accepted in sending.finish().report()


def test_worker_timeout_of_a_streamed_push_starts_at_its_last_byte(server, path, monkeypatch):
    verifier = server.edge.checks.verifier
    monkeypatch.setattr(
        verifier, "limits", dataclasses.replace(verifier.limits, worker_timeout_s=1e-9)
    )
    with stalled(server, path, random_push(6)[0]) as sending:
        assert "limits.worker_timeout_s" in sending.finish().report()[0]


def test_verification_of_a_pack_of_many_objects_starts_once_its_first_mib_has_arrived(server, path):
    body, accepted = random_push(2000, 1024)
    with pushing(server.url(path), body) as sending:
        sending.send(3 * MIB // 2)
        eventually(lambda: checks(server), what="the check begins")
        assert accepted in sending.finish().report()
