"""Small pushes that wait together share a worker's job, a log entry and a stored file."""

import asyncio
import hashlib
import random
import re
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.access import add_user, revoke
from support.git import WorkTree, clone, git, refs_of
from support.raw_http import PUSH_TYPE, ZERO, blob_entry, blob_id, commands, pack, push, request
from support.repositories.packing import PackWriter, copy, delta, insert, object_id, tag
from support.waiting import meet

from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import Unavailable
from quorepo.storage.packs.packfile import BLOB, TAG
from quorepo.storage.verify.ingest_job import IngestSeveral
from quorepo.v1 import ref_pb2, transfer_pb2, transfer_pb2_grpc

TEXT = random.Random(1).randbytes(2000).hex()


@pytest.fixture(scope="module")
def server(api):
    return api.under_test


@pytest.fixture
def together(monkeypatch):
    """Runs the pushes so that all reach the workers at once, and `proposed` of them the log."""

    def run(server, *pushes, proposed=None):
        meet(monkeypatch, server.edge.checks.verifier, "ingest", len(pushes))
        meet(monkeypatch, server.edge.writes.entry_sharing, "propose", proposed or len(pushes))
        server.core.commands.clear()
        with ThreadPoolExecutor(len(pushes)) as threads:
            return list(threads.map(lambda one: one(), pushes))

    return run


def sending(server, path, name, oid, packed):
    """A push of one new tag, which returns the last line of its report, without a pack's fault."""
    body = commands(f"{ZERO} {oid} refs/tags/{name}") + packed
    return lambda: re.sub("(?<=unpacker error): .*", "", push(server, path, body).report()[-1])


def blob(server, path, name, content=None):
    content = content or name.encode()
    return sending(server, path, name, blob_id(content), pack(blob_entry(content)))


@pytest.fixture
def app(server, path):
    assert blob(server, path, "first", TEXT.encode())() == "ok refs/tags/first"
    return path


def view_of(server, path):
    return server.do(server.edge.replica.reads.open(path))


def members(server):
    """How many transactions each entry had; 0: it was a plain transaction."""
    return sorted(len(command.shared_entry.members) for command in server.core.commands)


def is_stored(server, path, content):
    return bytes.fromhex(blob_id(content)) in view_of(server, path).packs


def check_files(server, path, tmp_path):
    """git accepts each stored pack, and makes the same index for it."""
    view = view_of(server, path)
    for digest in view.pack_digests:
        packed, index = view.layout.pack_paths(view.repository_id, digest)
        made = tmp_path / f"{digest.hex()}.idx"
        folder = view.layout.repository(view.repository_id)
        git("index-pack", "--strict", "-o", str(made), str(packed), cwd=folder)
        assert made.read_bytes() == index.read_bytes()


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_concurrent_small_pushes_share_one_job_one_log_entry_and_one_pack(
    api, server, path, together, tmp_path, monkeypatch, object_format
):
    work = WorkTree(tmp_path / "work", object_format=object_format)
    work.commit("first", {"text": TEXT})
    work.git("push", server.url(path), "main")
    users, tips = [add_user(api, "write", path) for _ in range(3)], {}
    for user in users:  # thin deltas on one base, and deltas by distance
        work.git("switch", "--quiet", "--create", user.user, "main")
        own = random.Random(user.user).randbytes(500).hex()
        files = {"text": TEXT + user.user, "own": own, "alike": own + "more"}
        tips[f"refs/heads/{user.user}"] = work.commit(user.user, files)
    jobs, run = [], server.edge.pools.workers.run
    monkeypatch.setattr(server.edge.pools.workers, "run", lambda *a: jobs.append(a[0]) or run(*a))
    before = view_of(server, path)

    def pushing(user):
        return lambda: work.git("push", server.url(path, user.token), user.user)

    together(server, *map(pushing, users))
    assert [type(job) for job in jobs] == [IngestSeveral]
    (entry,) = (command.shared_entry for command in server.core.commands)
    assert {member.command.actor for member in entry.members} == {user.user for user in users}
    assert len({member.command.request_id for member in entry.members}) == 3
    after = view_of(server, path)
    assert after.row.counter == before.row.counter + 3
    (added,) = after.pack_rows[len(before.pack_rows) :]
    assert (added.thin_object_count, added.object_count) == (15, 16)
    assert tips.items() <= refs_of(server.url(path)).items()
    check_files(server, path, tmp_path)
    clone(server.url(path), tmp_path / "clone")


def test_pushes_of_the_same_objects_are_joined_into_a_pack_that_git_accepts(
    server, app, together, tmp_path
):
    one, other = TEXT.encode(), TEXT.encode() + b"more"
    assert blob(server, app, "second", other)() == "ok refs/tags/second"

    def as_delta(name, content, base):
        writer = PackWriter()
        change = delta(len(base), len(content), copy(0, len(one)), insert(content[len(one) :]))
        writer.ref_delta(object_id(BLOB, base), change)
        return sending(server, app, name, blob_id(content), writer.finish())

    pushes = [as_delta("a", one, other), as_delta("b", other, one)]  # a circle, if joined
    pushes += [blob(server, app, name, b"equal") for name in "cd"]
    assert together(server, *pushes) == [f"ok refs/tags/{name}" for name in "abcd"]
    assert members(server) == [4]
    check_files(server, app, tmp_path)
    clone(server.url(app), tmp_path / "clone")


def test_each_push_is_verified_without_the_objects_of_the_others(server, app, together):
    """Whichever of the two comes first in the job, it has what the other one lacks."""

    def needing(name, own, other):
        writer, content = PackWriter(), tag(object_id(BLOB, other), b"blob", name.encode())
        writer.whole(BLOB, own)
        writer.whole(TAG, content)
        return sending(server, app, name, object_id(TAG, content).hex(), writer.finish())

    pushes = needing("a", b"x", b"y"), needing("b", b"y", b"x"), blob(server, app, "good")
    assert together(server, *pushes, proposed=1) == [
        "ng refs/tags/a unpacker error",
        "ng refs/tags/b unpacker error",
        "ok refs/tags/good",
    ]
    assert not is_stored(server, app, b"x")


def test_a_damaged_or_expensive_pack_affects_no_other_push(server, app, together):
    damaged = sending(server, app, "bad", blob_id(b"bad"), pack(blob_entry(b"bad"))[:-1] + b"?")
    expensive = blob(server, app, "large", bytes(5_000_000))
    assert together(server, damaged, expensive, blob(server, app, "good"), proposed=2) == [
        "ng refs/tags/bad unpacker error",
        "ok refs/tags/large",
        "ok refs/tags/good",
    ]


def test_a_worker_that_dies_in_a_shared_job_fails_no_push(server, app, together, monkeypatch):
    pool, killed = server.edge.pools.workers, []
    run_on = pool._run_on

    async def killing(worker, job, *arguments):
        if isinstance(job, IngestSeveral):
            killed.append(worker.kill())
        return await run_on(worker, job, *arguments)

    monkeypatch.setattr(pool, "_run_on", killing)
    pushes = blob(server, app, "a"), blob(server, app, "b")
    assert together(server, *pushes) == ["ok refs/tags/a", "ok refs/tags/b"]
    assert killed


def test_push_refused_by_a_rule_leaves_no_object_in_the_shared_pack(server, client, app, together):
    client.rules.set(app, "refs/tags/*", max_file_bytes=100)
    pushes = blob(server, app, "a"), blob(server, app, "b"), blob(server, app, "c", bytes(101))
    *good, refused = together(server, *pushes)
    assert good == ["ok refs/tags/a", "ok refs/tags/b"]
    assert "over 100" in refused
    assert members(server) == [3]
    assert not is_stored(server, app, bytes(101))


def test_revoking_one_pusher_during_a_shared_job_fails_no_other_push(
    api, server, app, together, monkeypatch
):
    user, run = add_user(api, "write", app), server.edge.pools.workers.run

    async def revoking(job, *arguments):
        assert len(job.jobs) == 3
        await asyncio.to_thread(revoke, api, user.user, app)
        return await run(job, *arguments)

    def revoked():
        body = commands(f"{ZERO} {blob_id(b'c')} refs/tags/c") + pack(blob_entry(b"c"))
        headers = {"Content-Type": PUSH_TYPE, "Authorization": f"Bearer {user.token}"}
        return request(server, "POST", f"/{app}/git-receive-pack", body, headers).body

    monkeypatch.setattr(server.edge.pools.workers, "run", revoking)
    told = together(server, revoked, blob(server, app, "a"), blob(server, app, "b"), proposed=2)
    assert b"ok refs/tags/c" not in told[0]
    assert told[1:] == ["ok refs/tags/a", "ok refs/tags/b"]
    assert not is_stored(server, app, b"c")


def test_a_push_with_a_stale_old_value_fails_no_other_push(server, app, together):
    rivals = blob(server, app, "same", b"one"), blob(server, app, "same", b"other")
    good, *raced = together(server, blob(server, app, "good"), *rivals)
    assert members(server) == [3]
    assert good == "ok refs/tags/good"
    lost, won = sorted(raced)
    assert won == "ok refs/tags/same"
    assert "stale info" in lost
    winner = (b"one", b"other")[raced.index(won)]
    assert refs_of(server.url(app))["refs/tags/same"] == blob_id(winner)
    assert not is_stored(server, app, (b"one", b"other")[raced.index(lost)])


def test_a_retry_of_one_batched_push_gets_its_original_result(api, server, app, together):
    body = commands(f"{ZERO} {blob_id(b'a')} refs/tags/a", capabilities="report-status")
    body += pack(blob_entry(b"a"))
    kind = transfer_pb2.ReceivePackRequest
    requests = [
        kind(header={"repository": app, "request_id": str(uuid.uuid4())}),
        kind(chunk=body),
        kind(sha256=hashlib.sha256(body).digest()),
    ]

    def repeated():
        stub = transfer_pb2_grpc.TransferServiceStub(api.channel)
        return api.stream(stub.ReceivePack, iter(requests))

    _, first = together(server, blob(server, app, "b"), repeated)
    assert members(server) == [2]
    assert b"ok refs/tags/a" in first[0].chunk
    revision = view_of(server, app).revision
    assert repeated() == first
    assert view_of(server, app).revision == revision


def test_after_a_lost_response_each_batched_push_gets_its_own_result(server, app, together):
    counter = view_of(server, app).row.counter
    server.core.answers_lost = 1
    pushes = blob(server, app, "a"), blob(server, app, "b")
    assert together(server, *pushes) == ["ok refs/tags/a", "ok refs/tags/b"]
    assert members(server) == [0, 0, 2]
    assert view_of(server, app).row.counter == counter + 2


@pytest.mark.parametrize("is_applied", [True, False])
def test_batch_that_loses_its_leader_reports_an_unknown_outcome_only_if_it_may_be_applied(
    server, app, together, monkeypatch, is_applied
):
    propose = server.core.propose

    async def failing(group, command, timeout_s):
        if is_applied and command.HasField("shared_entry"):
            server.core.answers_lost = 1
            return await propose(group, command, timeout_s)
        raise Unavailable("no leader")

    monkeypatch.setattr(server.core, "propose", failing)
    told = together(server, blob(server, app, "a"), blob(server, app, "b"))
    refused = ["ng refs/tags/a no leader", "ng refs/tags/b no leader"]
    if is_applied:
        assert ["may have been applied" in line for line in told] == [True, True]
    else:
        assert told == refused


def test_after_a_prune_each_push_is_verified_again(server, app, together):
    again = log_pb2.Result(rejection={"reason": log_pb2.REJECTION_REASON_REVERIFY})
    server.core.results.append(log_pb2.Result(shared_entry={"results": [again, again]}))
    pushes = blob(server, app, "a"), blob(server, app, "b")
    assert together(server, *pushes) == ["ok refs/tags/a", "ok refs/tags/b"]
    assert is_stored(server, app, b"a")
    assert is_stored(server, app, b"b")


def test_pushes_to_two_repositories_never_share_a_pack(server, app, together):
    other = f"{app}-other"
    blob(server, other, "first")()
    pushes = [blob(server, app, name) for name in "ab"] + [blob(server, other, n) for n in "cd"]
    together(server, *pushes)
    assert members(server) == [2, 2]
    for path, names in ((app, "ab"), (other, "cd")):
        assert [name for name in "abcd" if is_stored(server, path, name.encode())] == [*names]


def test_a_shared_log_entry_stays_within_the_size_limit(server, app, together, monkeypatch):
    monkeypatch.setattr(server.edge.writes.entry_sharing, "_bytes_max", 25_000)
    together(server, *(blob(server, app, n, random.Random(n).randbytes(10_000)) for n in "abcde"))
    assert members(server) == [0, 2, 2]


def test_concurrent_ref_updates_through_the_api_are_batched_into_shared_log_entries(
    api, server, app, monkeypatch
):
    meet(monkeypatch, server.edge.writes.entry_sharing, "propose", 70)
    server.core.commands.clear()
    create = {"new_oid": blob_id(TEXT.encode()), "expected_old_oid": ""}
    updates = [{"name": b"refs/tags/%d" % number, **create} for number in range(70)]
    requests = [{"repository": app, "updates": [update]} for update in updates]
    items = api.call(
        api.refs.BatchUpdateRefs, ref_pb2.BatchUpdateRefsRequest(requests=requests)
    ).items
    assert len({item.response.revision.counter for item in items}) == 70
    assert members(server) == [6, 64]


def test_single_push_gets_its_own_unbatched_log_entry(server, app):
    assert blob(server, app, "lone")() == "ok refs/tags/lone"
    assert len(server.core.commands[-1].transaction.packs_added) == 1
