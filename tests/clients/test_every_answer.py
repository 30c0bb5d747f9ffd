"""Every git client gets every kind of answer, and reports a success only for what really happened.

The drivers call each library as docs/git.md says. A test compares the driver's exit code with
the refs that the node has, or with the objects that the client has.
"""

import asyncio
import contextlib
import dataclasses
import errno
import json
import random
import re

import pytest
from support.callbacks import SECRET, YES, serving_hook
from support.edge import TOKEN, EdgeUnderTest
from support.git import WorkTree, git, refs_in, refs_of, use_ref_files
from support.grpc_api import serving_api
from support.other_clients import CLIENTS, GO_GIT_WITH_PROGRESS, Program, each_way
from support.relay import Relay, relay_to
from support.ssh import make_key

import quorepo
from quorepo.rpc.edge.fetch import fetch, fetch_handler, pack_stream
from quorepo.rpc.edge.request.reply import unreadable
from quorepo.storage.errors import Unavailable
from quorepo.storage.git.protocol.pktline import FLUSH, encode

pytestmark = each_way([*CLIENTS, GO_GIT_WITH_PROGRESS])

MIB = 1024 * 1024
OBJECT_BYTES_MAX = MIB // 4
HIDDEN = "refs/heads/hidden"
NODE_JS_PATIENCE_S = 5


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    return tmp_path_factory.mktemp("node") / "key"


@pytest.fixture(scope="module")
def server(key):
    """An edge with HTTP and SSH. It commits a push in parts of two refs."""
    folder = key.parent
    make_key(folder / "host")
    user = f'writer = {{ role = "write", ssh_keys = [{json.dumps(make_key(key))}] }}'
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"\n{user}')
    with serving_api(
        folder / "data",
        ssh={"host_key_files": [folder / "host"]},
        git={"hidden_refs": [HIDDEN]},
        limits={"object_bytes_max": OBJECT_BYTES_MAX, "refs_per_transaction_max": 2},
        callbacks={"allow_http": True, "allow_private": True},
    ) as api:
        yield api.under_test


@dataclasses.dataclass
class User:
    """Somebody with one client, and a work tree that is one commit ahead of the node."""

    run: Program
    work: WorkTree
    url: str  # through the relay
    relay: Relay
    server: EdgeUnderTest
    path: str

    def push(self, *refs):
        refspecs = [f"refs/heads/main:{ref}" for ref in refs]
        return self.run("push", "origin", *refspecs, cwd=self.work.path, check=False)

    def stored(self):
        """Returns the node's refs that have the work tree's newest commit."""
        self.server.settle()
        refs = refs_of(self.server.url(self.path))
        return {name for name, oid in refs.items() if oid == self.work.head() and name != "HEAD"}

    def tracked(self):
        """Returns the node's branches that have that commit according to the client."""
        refs = refs_in(self.work.path, "refs/remotes/origin")
        names = [name for name, oid in refs.items() if oid == self.work.head()]
        return {name.replace("remotes/origin", "heads") for name in names}


@pytest.fixture
def user(server, key, client, way, work, path, tmp_path):
    run = Program(client, tmp_path / "home", key if way == "ssh" else None)
    use_ref_files(work.path / ".git")
    work.commit("first")
    work.git("push", server.url(path), "main")
    work.commit("second")
    with relay_to(getattr(server.edge.config.listen, way)) as relay:
        url = f"{way}://{'git' if way == 'ssh' else f'admin:{TOKEN}'}@{relay.address}/{path}"
        work.git("remote", "add", "origin", url)
        yield User(run, work, url, relay, server, path)


def branches(names):
    return [f"refs/heads/{name}" for name in names]


A, B = branches("ab")


def assert_failed(done, cause=""):
    assert done.returncode != 0, done.stdout
    assert cause in done.stdout


def assert_uncertain(done):
    assert_failed(done, "may have been applied")
    assert "safe to repeat" in done.stdout


def assert_repeat_succeeds(user, *refs):
    done = user.push(*refs)
    assert done.returncode == 0, done.stdout
    assert user.stored() == set(refs)


@contextlib.contextmanager
def callback(user, answer):
    endpoint = user.server.edge.config.listen.grpc
    with serving_hook() as hook, quorepo.Client(endpoint, token=TOKEN) as admin:
        hook.answer = lambda _asked: answer(hook)
        admin.callbacks.set(user.path, hook.url, secret=SECRET, timeout_s=60)
        yield


def before_transactions(user, monkeypatch, action):
    """Calls `action` with the number of each transaction, from 1, just before the core gets it."""
    propose, seen = user.server.core.propose, []

    async def propose_after_action(group, command, timeout_s):
        if command.WhichOneof("kind") in ("transaction", "shared_entry"):
            seen.append(command)
            action(len(seen))
        return await propose(group, command, timeout_s)

    monkeypatch.setattr(user.server.core, "propose", propose_after_action)


# ---- pushes


def test_a_push_succeeds(user):
    refs = ["refs/heads/main", *branches("abc")]
    done = user.push(*refs)
    assert done.returncode == 0, done.stdout
    assert user.stored() == user.tracked() == set(refs)


def test_a_refused_ref_fails_with_its_cause(user):
    assert_failed(user.push(A, HIDDEN), "deny updating a hidden ref")
    assert user.stored() == {A}


def test_a_refused_pack_fails_with_its_cause(user):
    user.work.commit("large", {"large": bytes(OBJECT_BYTES_MAX + 1)})
    assert_failed(user.push(A), "limits.object_bytes_max")
    assert user.stored() == user.tracked() == set()


@pytest.mark.parametrize("fate", ["lost", "applied"])
def test_an_uncertain_push_fails_and_can_be_repeated(user, monkeypatch, fate):
    fault = "transactions_lost" if fate == "lost" else "answers_lost"
    monkeypatch.setattr(user.server.core, fault, 1)
    done = user.push(A)
    assert_uncertain(done)
    assert not re.search("reject|refus|denied|declined|nothing was changed", done.stdout, re.I)
    assert user.stored() == ({A} if fate == "applied" else set())
    assert user.tracked() == set()
    assert_repeat_succeeds(user, A)


def test_multi_part_push_fails_if_the_outcome_of_a_later_part_is_unknown(user, monkeypatch):
    def lose_the_second(number):
        user.server.core.transactions_lost = int(number == 2)

    before_transactions(user, monkeypatch, lose_the_second)
    refs = branches("abcd")
    assert_uncertain(user.push(*refs))
    assert set() < user.stored() < set(refs)
    assert user.tracked() <= user.stored()
    assert_repeat_succeeds(user, *refs)


def test_push_with_a_refused_ref_and_an_unconfirmed_one_reports_an_unknown_outcome(
    user, monkeypatch
):
    monkeypatch.setattr(user.server.core, "answers_lost", 1)
    assert_uncertain(user.push(A, HIDDEN))
    assert user.stored() == {A}


def test_push_succeeds_although_a_slow_callback_exceeds_the_nodejs_idle_timeout(user):
    def allow_late(hook):
        hook.ended.wait(NODE_JS_PATIENCE_S + 2)
        return YES

    with callback(user, allow_late):
        done = user.push(A)
    assert done.returncode == 0, done.stdout
    assert user.stored() == {A}


@pytest.mark.parametrize("since", ["the start", "the upload"])
def test_a_push_fails_without_a_majority(user, monkeypatch, since):
    def lose_majority(_number=0):
        monkeypatch.setattr(user.server.core, "has_leader", False)

    if since == "the start":
        lose_majority()
    else:
        before_transactions(user, monkeypatch, lose_majority)
    done = user.push(A)
    assert_failed(done)
    assert done.returncode != 3, "a caller that does not check each ref would miss the outage"
    monkeypatch.setattr(user.server.core, "has_leader", True)
    assert user.stored() == set()


class ShortReply:
    """Sends a push's answer only up to some text of its report, and then calls `end`.

    `whole_packets`: the short report gets a complete side-band around it.
    """

    def __init__(self, reply, until, end, *, whole_packets):
        self._reply, self._until, self._end = reply, until, end
        self._whole_packets = whole_packets
        self.has_ended = False

    def __getattr__(self, name):
        return getattr(self._reply, name)

    async def write(self, data):
        if b"unpack " not in data:  # progress, or a keepalive
            return await self._reply.write(data)
        if part := data[: data.index(self._until) + len(self._until)]:
            if self._whole_packets:
                part = encode(part[part.index(b"\1") :]) + FLUSH
            await self._reply.write(part)
        self.has_ended = True
        await asyncio.to_thread(self._end)
        return True


@pytest.mark.parametrize(
    ("until", "is_cut"),
    [(b"", True), (b"unpack ok\n", True), (b"unpack ok\n", False)],
    ids=["cut before", "cut within", "ended within"],
)
def test_a_push_fails_if_its_report_does_not_arrive(user, client, monkeypatch, until, is_cut):
    """The missing part has a refusal. A proxy that speaks HTTP/1.0 turns a cut into an end."""
    pushes, replies = user.server.edge.writes.pushes, []
    receive_pack = pushes.receive_pack
    # If the answer ends inside a side-band packet, JGit loops forever. So long as HTTP reports no
    # error, git 2.12 waits forever for the rest.
    is_git = client.name.partition("-")[0] == "git"
    would_hang = client.name == "jgit" or (is_git and not is_cut)

    def receive_with_short_reply(identity, path, incoming, reply):
        end = user.relay.cut if is_cut else lambda: None
        replies.append(ShortReply(reply, until, end, whole_packets=would_hang))
        return receive_pack(identity, path, incoming, replies[-1])

    monkeypatch.setattr(pushes, "receive_pack", receive_with_short_reply)
    with callback(user, lambda _hook: {"allow": False}):
        assert_failed(user.push(A))
    assert user.stored() == user.tracked() == set()
    assert any(reply.has_ended for reply in replies)


# ---- clones and fetches


class Download:
    """A clone or a fetch that needs a pack of 4 MiB."""

    def __init__(self, user, command, folder):
        self._user, self._command, self._folder = user, command, folder
        if command == "fetch":
            user.run("clone", user.url, folder)
        noise = random.Random(0).randbytes
        user.work.commit("noise", {f"{n}": noise(OBJECT_BYTES_MAX) for n in range(16)})
        user.work.git("push", user.server.url(user.path), "main")

    def attempt(self):
        if self._command == "fetch":
            return self._user.run("fetch", "origin", cwd=self._folder, check=False)
        self._folder = self._folder.with_name(f"{self._folder.name}-again")
        return self._user.run("clone", self._user.url, self._folder, check=False)

    def assert_succeeds(self):
        done = self.attempt()
        assert done.returncode == 0, done.stdout
        assert refs_in(self._folder)["refs/remotes/origin/main"] == self._user.work.head()
        git("fsck", "--full", "--strict", cwd=self._folder)


@pytest.fixture(params=["clone", "fetch"])
def download(request, user, tmp_path):
    return Download(user, request.param, tmp_path / "copy")


def test_a_download_fails_without_a_majority(user, download, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(user.server.core, "has_leader", False)
        assert_failed(download.attempt())
    download.assert_succeeds()


@pytest.mark.parametrize(
    ("part", "step"),
    [
        (fetch.Fetches, "_dispatch"),
        (fetch_handler.FetchHandler, "_answer"),
        (fetch_handler.FetchHandler, "_build"),
    ],
    ids=["command", "negotiation", "build"],
)
def test_a_fetch_fails_if_the_node_gives_up_before_the_pack(
    user, client, monkeypatch, tmp_path, part, step
):
    """The refs were listed, so the error can no longer be an HTTP status."""

    async def give_up(*_arguments):
        raise Unavailable("this node gave up")

    cause = "" if client.name == "libgit2" else "this node gave up"  # it drops a fetch's messages
    download = Download(user, "fetch", tmp_path / "copy")
    with monkeypatch.context() as patch:
        patch.setattr(part, step, give_up)
        assert_failed(download.attempt(), cause)
    download.assert_succeeds()


def test_a_download_fails_if_its_connection_is_cut_halfway(user, download):
    user.relay.limit_bytes = 2 * MIB
    assert_failed(download.attempt())
    user.relay.limit_bytes = None
    download.assert_succeeds()


def test_download_fails_if_the_node_hits_a_disk_error_halfway_through_the_pack(
    download, monkeypatch
):
    read_ahead = pack_stream.read_ahead

    async def read_half(*arguments):
        left_bytes = 2 * MIB
        async for piece in read_ahead(*arguments):
            if left_bytes <= 0:
                raise unreadable(OSError(errno.EIO, "Input/output error"))
            left_bytes -= piece.size
            yield piece

    with monkeypatch.context() as patch:
        patch.setattr(pack_stream, "read_ahead", read_half)
        assert_failed(download.attempt())
    download.assert_succeeds()
