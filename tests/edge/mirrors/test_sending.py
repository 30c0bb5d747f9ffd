"""The transfer of a push mirror, against git's own server and against quorepo."""

import asyncio
import base64
import json
import random
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

import pytest
from support.edge import TOKEN
from support.git import WorkTree, git, refs_in, refs_of, use_ref_files
from support.git_lfs import LfsTree
from support.gitea import Gitea
from support.http_backend import backend
from support.importing import answer, imported
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.http import lfs_endpoint
from quorepo.rpc.features.imports.fetching import Source, SourceFailed
from quorepo.rpc.features.mirrors import steps
from quorepo.rpc.features.mirrors.records import MirrorOutcome
from quorepo.rpc.features.mirrors.sent_files import KnownFiles
from quorepo.storage.errors import Unavailable

SECRET = "Basic c2VjcmV0"
CHECKED = KnownFiles(are_checked=True, accepted_loss=b"", note_unchecked=AsyncMock())


class Pair:
    """A repository of the node, a clone of it, and an empty repository of git's server."""

    def __init__(self, api, client, path, remote, object_format="sha1"):
        self.node, self.path, self.url = api.under_test, path, remote.url("app.git")
        client.repositories.create(path, object_format=object_format)
        self.work = WorkTree(remote.root / "work", object_format=object_format)
        self.bare = remote.root / "app.git"
        git("init", "--quiet", "--bare", f"--object-format={object_format}", str(self.bare))
        git("-C", str(self.bare), "config", "http.receivepack", "true")
        self.work.commit("first", {"a": "a"})
        self.push("main")

    def push(self, *refs):
        self.work.git("push", "--quiet", self.node.url(self.path), *refs)

    def push_there(self, *refs):
        self.work.git("push", "--quiet", str(self.bare), *refs)

    def send(self, url="", authorization="", overwrite=False):
        edge, to = self.node.edge, Source(url or self.url, authorization)
        view = self.node.do(edge.replica.reads.open(self.path))
        sent = edge.mirrors.sender.send(
            view, to, lambda name: b"/local/" not in name, overwrite, CHECKED
        )
        try:
            outcome = self.node.do(sent)
        finally:
            assert self.node.uploads() == []
        reasons = outcome.left_alone.values()
        assert bool(outcome.diverged) == any(why.startswith("diverged") for why in reasons)
        return outcome.changed, outcome.left_alone

    def there(self):
        return {name.split("/", 2)[2]: oid for name, oid in refs_in(self.bare).items()}


@pytest.fixture
def remote(tmp_path):
    with backend(tmp_path) as served:
        yield served


@pytest.fixture
def pair(api, client, path, remote):
    return Pair(api, client, path, remote)


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_only_new_objects_of_selected_refs_are_sent(
    api, client, path, remote, object_format, monkeypatch
):
    pair = Pair(api, client, path, remote, object_format)
    hiding = GitSection(hidden_refs=("refs/heads/hidden",))
    monkeypatch.setattr(pair.node.edge.mirrors.sender, "git", hiding)
    git("-C", str(pair.bare), "config", "receive.unpackLimit", "1")
    pair.work.git("tag", "--annotate", "--message=release", "v1")
    pair.push("v1")
    assert pair.send() == (2, {})
    second = pair.work.commit("second", {"b": "b"})
    pair.work.commit("secret", {"c": "c"})
    pair.push(f"{second}:refs/heads/main", "HEAD:refs/heads/hidden", "HEAD:refs/heads/local/a")
    assert pair.send() == (1, {})
    assert (pair.there().keys(), pair.there()["main"]) == ({"main", "v1"}, second)
    packs = pair.bare.glob("objects/pack/*.pack")
    assert sorted(int.from_bytes(pack.read_bytes()[8:12]) for pack in packs) == [3, 4]
    git("-C", str(pair.bare), "fsck", "--strict")


def test_sha256_push_succeeds_to_a_remote_without_a_format_and_fails_to_a_sha1_one(
    api, client, path, remote
):
    pair = Pair(api, client, path, remote, "sha256")
    client.repositories.create(f"{path}-open")
    client.repositories.create(f"{path}-sha1", object_format="sha1")
    base = f"http://{urlsplit(pair.node.url(path)).netloc.rpartition('@')[2]}/{path}"

    assert pair.send(f"{base}-open.git", f"Bearer {TOKEN}") == (1, {})
    assert refs_of(pair.node.url(f"{path}-open")) == refs_of(pair.node.url(path))

    with pytest.raises(SourceFailed, match="was created with sha1"):
        pair.send(f"{base}-sha1.git", f"Bearer {TOKEN}")


def test_a_resent_push_overwrites_no_work_of_others(pair, remote):
    pair.send()
    pair.work.commit("ours", {"a": "ours"})
    pair.push("main")
    theirs = pair.work.commit("theirs", {"a": "theirs"})

    def lose_first_answer(handler):
        if is_first := handler.command == "POST" and pair.there()["main"] != theirs:
            pair.push_there("main")
            answer(handler, 502)
        return is_first

    remote.instead = lose_first_answer
    changed, left_alone = pair.send()
    assert (changed, list(left_alone)) == (0, [b"refs/heads/main"])
    assert pair.there()["main"] == theirs


def test_edit_of_a_large_file_is_sent_as_a_delta(pair, monkeypatch):
    text = random.Random(1).randbytes(100_000).hex()
    sizes = []
    monkeypatch.setattr(steps.PushSizes, "may_try", lambda _, size, __: not sizes.append(size))
    for version in (text, f"{text}!"):
        head = pair.work.commit("edit", {"large": version})
        pair.push("main")
        assert pair.send() == (1, {})
    assert sizes[0] > 100_000 > 2_000 > sizes[1]
    assert pair.there() == {"main": head}
    git("-C", str(pair.bare), "fsck", "--strict")


def test_work_of_the_remote_stays_unless_the_mirror_may_overwrite(pair):
    pair.push("main:gone", "main:busy")
    pair.push_there("main", "main:gone")
    theirs = pair.work.commit("theirs")
    pair.push_there("main", "main:busy", "main:own")
    pair.work.git("reset", "--hard", "HEAD~")
    ours = pair.work.commit("ours")
    pair.push(":gone", ":busy")
    pair.push("main", "main:gone/new")
    changed, left_alone = pair.send()
    assert (changed, left_alone.keys()) == (2, {b"refs/heads/main", b"refs/heads/busy"})
    assert pair.there() == {"main": theirs, "busy": theirs, "own": theirs, "gone/new": ours}
    assert pair.send(overwrite=True) == (2, {})
    assert pair.there() == {"main": ours, "own": theirs, "gone/new": ours}


def test_a_ref_that_moves_meanwhile_is_not_overwritten(pair, remote):
    theirs = pair.work.commit("theirs")
    remote.instead = lambda handler: handler.command == "POST" and pair.push_there("main")
    assert list(pair.send(overwrite=True)[1]) == [b"refs/heads/main"]
    assert pair.there() == {"main": theirs}


def test_push_report_without_ref_statuses_is_a_failure(pair, remote):
    def omit_refs(handler):
        if handler.command != "POST":
            return False
        report = b"001e\x010015unpack disk full\n00000000"
        answer(handler, 200, report, Content_Type="application/x-git-receive-pack-result")
        return True

    remote.instead = omit_refs
    with pytest.raises(SourceFailed, match="did not report which refs it changed: disk full"):
        pair.send()


def test_a_refused_ref_stops_no_other(pair):
    hook = pair.bare / "hooks/pre-receive"
    hook.parent.mkdir(exist_ok=True)
    hook.write_text("#!/bin/sh\nif grep -q heads/b; then echo b is not for c2VjcmV0; exit 1; fi\n")
    hook.chmod(0o755)
    pair.push("main:a", "main:b", "main:c")
    words = "refused: pre-receive hook declined (b is not for ***)"
    assert pair.send(authorization=SECRET) == (3, {b"refs/heads/b": words})
    assert pair.there().keys() == {"main", "a", "c"}


def test_long_refusal_message_is_truncated_at_a_word_boundary(pair):
    hook = pair.bare / "hooks/pre-receive"
    hook.parent.mkdir(exist_ok=True)
    hook.write_text("#!/bin/sh\nyes error: refusal | head -100; exit 1\n")
    hook.chmod(0o755)
    assert pair.send()[1][b"refs/heads/main"].endswith(" refusal refusal …)")


def test_the_credential_follows_no_redirect_to_another_origin(pair, remote, tmp_path):
    with backend(tmp_path) as first:
        first.instead = lambda it: answer(it, 302, Location=remote.url(it.path[1:])) or True
        assert pair.send(first.url("app.git"), SECRET) == (1, {})
    assert [given for _path, given in first.seen] == [SECRET]
    assert [given for _path, given in remote.seen] == ["", ""]


def test_lfs_files_are_uploaded_before_refs_are_pushed(pair, client, path):
    content, address = b"large" * 100_000, pair.node.address
    Lfs(address, path).upload(content)
    pair.work.commit("large", {"a.bin": pointer(content)})
    pair.push("main")
    with pytest.raises(SourceFailed, match=r"serves no LFS.*the repository exists"):
        pair.send()
    assert pair.there() == {}
    client.repositories.create(f"{path}-2")
    assert pair.send(f"http://{address}/{path}-2", f"Bearer {TOKEN}") == (1, {})
    assert Lfs(address, f"{path}-2").download(content) == content


def test_sync_fails_if_the_remote_sends_keepalives_but_does_not_store_the_lfs_file(
    pair, client, path, monkeypatch
):
    node, errors = pair.node, [Unavailable("the link broke")] * 5  # one for the second run
    Lfs(node.address, path).upload(b"slow")
    pair.work.commit("large", {"a.bin": pointer(b"slow")})
    pair.push("main")
    client.repositories.create(f"{path}-2")
    replicate, there = node.core.replicate_upload, Lfs(node.address, f"{path}-2")

    async def slowly(*arguments):
        await asyncio.sleep(0.2)
        if errors:
            raise errors.pop()
        return await replicate(*arguments)

    monkeypatch.setattr(lfs_endpoint, "_KEEPALIVE_S", 0.02)
    monkeypatch.setattr(node.core, "replicate_upload", slowly)
    target = f"http://{node.address}/{path}-2", f"Bearer {TOKEN}"
    with pytest.raises(SourceFailed, match="did not store an LFS file"):
        pair.send(*target)
    assert pair.send(*target) == (1, {})
    assert there.download(b"slow") == b"slow"
    old_mirror = {"User-Agent": "git-lfs/quorepo-0.8.0"}
    assert there.follow(there.link("upload", b"other"), b"other", **old_mirror).status == 200


def test_unknown_outcome_at_a_remote_quorepo_fails_the_sync_and_says_refs_may_be_updated(
    pair, client
):
    client.repositories.create(f"{pair.path}-copy", object_format="sha1")
    pair.node.core.transactions_lost = 1
    with pytest.raises(SourceFailed, match="did not report which refs it changed") as failure:
        pair.send(f"http://{pair.node.address}/{pair.path}-copy", f"Bearer {TOKEN}")
    assert failure.value.message.count("refs/heads/main may have been applied") == 1


def test_push_mirror_pointing_at_its_own_repository_does_not_rewind_refs(pair):
    node = pair.node
    old = node.do(node.edge.replica.reads.open(pair.path))
    pair.work.commit("second")
    pair.push("main")
    itself = Source(f"http://{node.address}/{pair.path}", f"Bearer {TOKEN}")
    assert node.do(
        node.edge.mirrors.sender.send(old, itself, lambda _: True, True, CHECKED)
    ) == MirrorOutcome(are_files_checked=True)


@pytest.mark.slow
def test_mirror_pushes_ten_thousand_refs(api, pair, remote):
    head = pair.work.head()
    lines = "".join(f"{head} refs/tags/t{number:05}\n" for number in range(9_999))
    use_ref_files(pair.work.path / ".git")
    (pair.work.path / ".git/packed-refs").write_text(lines)
    pair.path += "-many"
    imported(api, pair.path, remote.url("work/.git"))
    assert pair.send() == (10_000, {})
    assert len(pair.there()) == 10_000


@pytest.mark.slow  # installs Gitea
def test_gitea_takes_refs_and_lfs_files(pair, path, tmp_path):
    content = b"large" * 100_000
    Lfs(pair.node.address, path).upload(content)
    with Gitea(tmp_path / "gitea") as gitea:
        url = gitea.url("app")
        pair.work.git("push", url, "main")  # creates the repository
        account = base64.b64encode(urlsplit(url).netloc.partition("@")[0].encode()).decode()
        files = {"a.bin": pointer(content), ".gitattributes": "*.bin filter=lfs\n"}
        pair.work.commit("large", files)
        pair.push("main", "main:topic")
        assert pair.send(gitea.page("app"), f"Basic {account}") == (2, {})
        assert (LfsTree(tmp_path / "clone", url=url).path / "a.bin").read_bytes() == content
        pair.push("main:next", ":topic")
        pair.work.git("push", url, "--force", "HEAD~:refs/heads/next")
        assert pair.send(gitea.page("app"), f"Basic {account}") == (2, {})
        assert refs_of(url) == refs_of(pair.node.url(path))


def grow(pair, name, size=10_000):
    return pair.work.commit(name, {name: random.Random(name).randbytes(size)})


def limited(pair, remote, how, limit=25_000):
    """Gives the remote a size limit. The list gets the size of each upload."""
    uploads = []

    def refuse(handler):
        if size := int(handler.headers.get("Content-Length", 0)):
            uploads.append(size)
        if size <= limit or how == "git":
            return False
        handler.close_connection = True
        return how == "hang up" or not answer(handler, how)

    remote.instead = refuse
    git("-C", str(pair.bare), "config", "receive.maxInputSize", str(limit))
    git("-C", str(pair.bare), "config", "receive.denyNonFastForwards", "true")
    return uploads


@pytest.mark.parametrize("how", ["git", 413, 500, "hang up"])
def test_long_history_is_pushed_in_several_steps(pair, remote, how, monkeypatch):
    if how in (500, "hang up"):
        monkeypatch.setattr(steps, "_UNCLEAR_BYTES_MIN", 0)
    uploads = limited(pair, remote, how)
    tip = [grow(pair, name) for name in "uvwxyz"][-1]
    pair.push("main", "main:refs/tags/v1", *(f"main:b{number}" for number in range(15)))
    assert pair.send() == (17, {})
    assert list(pair.there().values()) == [tip] * 17
    assert sum(uploads) < (3 if how in ("git", 413) else 4) * 60_000  # an unclear one is resent


def test_each_partial_push_is_a_fast_forward_of_the_remote(pair, remote, monkeypatch):
    monkeypatch.setattr(steps, "_FIRST_BYTES_MAX", 25_000)
    pair.work.git("branch", "side")
    pair.work.commit("theirs")
    pair.push_there("main")
    for name in "wxyz":
        grow(pair, name)
    pair.work.git("checkout", "side")
    grow(pair, "side")
    pair.work.git("merge", "--no-edit", "main")  # the first parents miss the remote's commit
    pair.push("side:main")
    uploads = limited(pair, remote, "git")
    assert pair.send() == (1, {})
    assert (pair.there(), max(uploads) < 25_000) == ({"main": pair.work.head()}, True)


def test_commit_over_the_remotes_push_size_limit_blocks_only_the_refs_that_contain_it(pair, remote):
    uploads, first = limited(pair, remote, "git"), pair.work.head()
    large = grow(pair, "large", 50_000)
    pair.work.commit("later")
    pair.push("main", f"{first}:refs/tags/v1", *(f"main:b{number}" for number in range(15)))
    changed, left_alone = pair.send()
    assert (changed, len(left_alone), pair.there()) == (1, 16, {"main": first, "v1": first})
    assert all(f"{large} does not fit into one push" in why for why in left_alone.values())
    assert len(uploads) <= 4


def test_remote_hook_that_rejects_every_push_causes_only_a_few_attempts(pair, remote, monkeypatch):
    monkeypatch.setattr(steps, "_SEARCH_BYTES_MIN", 0)
    hook = pair.bare / "hooks/pre-receive"
    hook.parent.mkdir(exist_ok=True)
    hook.symlink_to("/bin/false")
    uploads = limited(pair, remote, "git")
    pair.push(*(f"main:b{number}" for number in range(15)))
    assert (len(pair.send()[1]), len(uploads) <= 6) == (16, True)


def test_oversized_merge_is_pushed_in_the_same_sync_as_its_merged_branch(pair, remote):
    limited(pair, remote, "git")
    pair.work.git("checkout", "-b", "side")
    side = [grow(pair, name) for name in "wxyz"][-1]
    pair.work.git("checkout", "main")
    pair.work.commit("own")
    pair.work.git("merge", "--no-edit", "side")
    pair.push("main", "main:refs/tags/v1")
    assert "a branch at the merged parent" in pair.send()[1][b"refs/heads/main"]
    pair.push("side")
    assert pair.send() == (3, {})
    assert pair.there() == {"main": pair.work.head(), "v1": pair.work.head(), "side": side}


def test_lfs_refusal_fails_the_sync_with_the_servers_retry_after_or_message(pair, remote):
    def refused(*told, **more):
        remote.instead = lambda it: "/lfs/" in it.path and not answer(it, *told, **more)
        with pytest.raises(SourceFailed) as failed:
            pair.send(authorization=SECRET)
        return failed.value

    Lfs(pair.node.address, pair.path).upload(b"file")
    pair.work.commit("large", {"a.bin": pointer(b"file")})
    pair.push("main")
    assert (refused(429).wait_s, sum("/lfs/" in path for path, _ in remote.seen)) == (60, 1)
    assert refused(429, Retry_After="50").wait_s == 50
    one = named(b"file") | {"error": {"code": 422, "message": f"too\nlarge for {SECRET}"}}
    told = refused(200, json.dumps({"objects": [one]}).encode()).message
    assert told.endswith("(422): too large for Basic ***")
