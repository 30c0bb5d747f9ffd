"""What users of a released cluster stored, and what it answered them."""

from __future__ import annotations

import json
import random
import time
from pathlib import Path

import jwt
import pysequoia
import pytest
from support.demo import Demo
from support.git import WorkTree, refs_of
from support.issuers import KEYS
from support.lfs_http import lfs_at

import quorepo
from quorepo import errors
from quorepo.types import (
    CommitResult,
    Event,
    FileAction,
    MirrorFolder,
    RefUpdate,
    Revision,
    Signature,
    Webhook,
)
from released.mixed import MixedDemo
from released.program import Release

ADA = Signature("Ada", "ada@example.org")
LARGE_BYTES = 400_000  # more than travels in a log entry
SMALL, LARGE, FORK, SHA256 = "team/small", "team/large", "team/fork", "team/sha256"
ASKED, BACK, GONE = "team/asked", "team/back", "team/gone"
LFS, ERASED, LABELED = "team/lfs", "team/erased", "team/labeled"
PROVIDER = "https://127.0.0.1:1/sso"
LFS_FILES = (b"", b"small", random.Random(0).randbytes(1_000_000))
COMMIT_ID = "018f0000-0000-4000-8000-000000000001"
REFS_ID = "018f0000-0000-4000-8000-000000000002"


class Stored:
    """Repositories of every kind, with their refs as the released program told them."""

    def __init__(self, demo: MixedDemo, folder: Path) -> None:
        self._demo, self._folder = demo, folder
        self.webhooks: list[Webhook] = []
        self.policies = None
        self.id_token = ""
        with demo.client("n1") as client:
            self._push_small(client)
            self._push_large(client)
            self._push_sha256(client)
            for path in (BACK, GONE):
                write(client, path, "kept")
            client.repositories.undelete(client.repositories.delete(BACK).repository_id)
            self.gone_refs = refs_of(demo.url(self._node(2), GONE))
            self.gone_id = client.repositories.delete(GONE).repository_id
            write(client, ASKED, "first")
            self.answers = asked_again(client)
            write(client, ASKED, "later")
            self.events = events_of(client, SMALL)
            self.join_token = client.cluster.create_join_token("n4").token
            self.join_tokens = client.cluster.join_tokens()
            assert len(self.join_tokens) == 1
        paths = (SMALL, LARGE, FORK, SHA256, ASKED, BACK)
        self.refs = {path: refs_of(demo.url(self._node(2), path)) for path in paths}

    def _node(self, number: int) -> str:
        return f"n{min(number, len(self._demo.nodes))}"

    def add_access(self) -> None:
        """A user who may write to one repository, under a rule. It needs level 5."""
        with self._demo.client("n1") as client:
            self.user_token = client.users.add("ada").token
            client.access.grant("ada", "write", SMALL)
            client.rules.set(SMALL, "b0", no_delete=True)

    def add_lfs(self) -> None:
        """Files and locks; each run of `outputs.py` removes the lock of its name. Needs level 8."""
        lfs = lfs_at(self._demo, "n1", LFS)
        for content in LFS_FILES:
            lfs.upload(content)
        for name in ("kept", "before", "after0", "after1"):
            assert lfs.lock(f"{name}.bin").status == 201
        with self._demo.client("n1") as client:
            (self.lock,) = (one for one in client.lfs.locks(LFS) if one.path == "kept.bin")

    def add_tier(self) -> None:
        """A webhook, and repositories whose files only the tier has. Needs level 10."""
        with self._demo.client("n1") as client:
            client.webhooks.add("quiet/", "https://127.0.0.1:1/hook", secret="s" * 40)
            self.webhooks = list(client.webhooks.list("quiet/"))
        self._demo.cli("tier", "enable", "--yes")
        for path in (SHA256, LFS):
            self._demo.cli("tier", "evict", path, "--yes")

    def add_policies(self) -> None:
        """A ban, a rule and a key for signatures, and a mirrored folder. Needs level 12."""
        with self._demo.client("n1") as client:
            client.rules.set("signed/", "*", no_webhooks=True, require_signatures=True)
            key = pysequoia.Tsk.generate("Ada <ada@example.org>").extract_certificate()
            client.users.add_key("ada", str(key))
            only = MirrorFolder(repositories=("org/*",))
            client.mirrors.add("forge/", "https://127.0.0.1:1/", "pull", folder=only)
            self.policies = policies_of(client)
        assert all(self.policies)

    def add_cache_and_erasure(self) -> None:
        """A cache whose forge decides, and a repository with an erased commit. Needs level 13."""
        with self._demo.client("n1") as client:
            cache = MirrorFolder(repositories=("org/*",), on_demand=True, forge_decides=True)
            client.mirrors.add("cache/", "https://127.0.0.1:1/", "pull", folder=cache)
            self.policies = policies_of(client)
        work, url = WorkTree(self._folder / "erased"), self._demo.url("n1", ERASED)
        work.commit("kept")
        work.commit("secret")
        for refspec in ("main", "+main~:main"):
            work.git("push", "-q", url, refspec)
        self._demo.cli("repo", "prune", ERASED, "--erase", "--yes")
        self.refs[ERASED] = refs_of(url)

    def add_sign_on_and_eviction(self) -> None:
        """A provider for login, a person's push, and a cache that evicts. Needs level 14."""
        key = KEYS["ES256"]()
        public = jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True)
        with self._demo.client("n1") as client:
            jwks, access = json.dumps({"keys": [public]}), client.access
            access.add_oidc_issuer("sso", PROVIDER, jwks=jwks, client_id="git", name_claim="name")
            rights = ("read", "write", "create")
            access.bind("sso", "ada", claims={"sub": "7"}, repositories=LABELED, operations=rights)
            cache = MirrorFolder(repositories=("org/*",), on_demand=True, evict=True)
            client.mirrors.add("evicting/", "https://127.0.0.1:1/", "pull", folder=cache)
            client.mirrors.resume("evicting/", wait_s=5)
            self.policies = policies_of(client)
        now = int(time.time())
        claims = {"iss": PROVIDER, "sub": "7", "aud": "git", "iat": now, "exp": now + 3600}
        self.id_token = jwt.encode(claims | {"name": "Ada"}, key, "ES256")
        with quorepo.Client(self._demo.nodes["n1"].grpc, token=self.id_token) as client:
            write(client, LABELED, "by a person")
        self.refs[LABELED] = refs_of(self._demo.url("n1", LABELED))

    def add_protected_files(self) -> None:
        """A rule that protects files. Needs level 15."""
        with self._demo.client("n1") as client:
            client.rules.set("signed/", "main", protected_files=[".github/"], file_editors=["ada"])
            self.policies = policies_of(client)

    def _push_small(self, client: quorepo.Client) -> None:
        """Packs that travelled in the log: merged ones, and one that came later."""
        work = WorkTree(self._folder / "small")
        url = self._demo.url("n1", SMALL)
        for number in range(3):
            work.commit(f"change {number}")
            work.git("push", "-q", url, "main", f"main:refs/heads/b{number}")
        client.repositories.optimize(SMALL)
        work.commit("after the merge of packs")
        work.git("tag", "light")
        work.git("tag", "--annotate", "--message=Release", "v1")
        work.git("push", "-q", url, "main", "--tags", ":refs/heads/b1")

    def _push_large(self, client: quorepo.Client) -> None:
        """Packs that were copied between the nodes, and a fork that shares them."""
        work = WorkTree(self._folder / "large")
        for number in range(2):
            content = random.Random(number).randbytes(LARGE_BYTES)
            work.commit(f"large {number}", {f"large{number}": content})
            work.git("push", "-q", self._demo.url(self._node(3), LARGE), "main")
        client.repositories.fork(LARGE, FORK)
        write(client, FORK, "only here")

    def _push_sha256(self, client: quorepo.Client) -> None:
        work = WorkTree(self._folder / "sha256", object_format="sha256")
        work.commit("with longer ids")
        client.repositories.create(SHA256, object_format="sha256")
        work.git("push", "-q", self._demo.url(self._node(2), SHA256), "main")


def stores_of(release: Release, folder: Path) -> list[str]:
    """The options for a backup and a tier, as far as the release has them."""
    settings = []
    for name, level in (("archive", 6), ("tier", 10)):
        (folder / name).mkdir()
        if release.level >= level:
            settings.append(f"{name.replace('archive', 'backup')}.url={(folder / name).as_uri()}")
    if release.level >= 10:
        settings += ["callbacks.allow_private=true", "imports.allow_private=true"]
    return [f"--set={setting}" for setting in settings]


def store_all(demo: MixedDemo, release: Release, folder: Path) -> Stored:
    stored = Stored(demo, folder)
    if release.level >= 6:
        stored.add_access()
    if release.level >= 8:
        stored.add_lfs()
    if release.level >= 10:
        stored.add_tier()
    if release.level >= 12:
        stored.add_policies()
    if release.level >= 13:
        stored.add_cache_and_erasure()
    if release.level >= 14:
        stored.add_sign_on_and_eviction()
    if release.level >= 15:
        stored.add_protected_files()
    return stored


def check_access(demo: Demo, stored: Stored) -> None:
    with quorepo.Client(demo.nodes["n1"].grpc, token=stored.user_token) as client:
        assert client.refs.exists(SMALL, "refs/heads/main")
        assert not client.repositories.exists(LARGE)
        with pytest.raises(errors.PermissionDenied, match="rule"):
            client.operations.delete_branch(SMALL, "b0")
    if stored.policies:
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            assert policies_of(client) == stored.policies
    if stored.id_token:
        with quorepo.Client(demo.nodes["n1"].grpc, token=stored.id_token) as client:
            assert client.access.caller().label == "Ada"
            assert [entry.actor_label for entry in client.refs.log(LABELED)] == ["Ada"]


def check_lfs(demo: Demo, stored: Stored) -> None:
    for name, node in demo.nodes.items():
        assert tuple(map(lfs_at(demo, name, LFS).download, LFS_FILES)) == LFS_FILES
        with quorepo.Client(node.grpc, token=demo.token) as client:
            assert stored.lock in client.lfs.locks(LFS)


def write(client: quorepo.Client, path: str, content: str, request_id: str = "") -> CommitResult:
    """A commit; it makes the repository where there is none."""
    if not client.repositories.exists(path):
        client.repositories.create(path, default_branch="main")
    return client.operations.commit_files(
        path,
        "main",
        [FileAction("write", "file", f"{content}\n".encode())],
        message=f"{content}\n",
        author=ADA,
        request_id=request_id or None,
    )


def policies_of(client: quorepo.Client) -> tuple[list, list, list]:
    """What `add_policies` has stored."""
    return (
        list(client.rules.list("signed/")),
        [one.fingerprint for one in client.users.get("ada").keys],
        [
            (one.path, one.url, one.folder)
            for folder in ("forge/", "cache/", "evicting/")
            for one in client.mirrors.list(folder)
        ],
    )


def asked_again(client: quorepo.Client) -> tuple[CommitResult, Revision]:
    """Two requests that are always the same, ids included, with what they were answered."""
    made = write(client, ASKED, "once", COMMIT_ID)
    update = RefUpdate("refs/heads/once", made.commit_oid, "")
    revision, _results = client.refs.update(ASKED, [update], request_id=REFS_ID)
    return made, revision


def events_of(client: quorepo.Client, path: str, cursor: bytes = b"") -> list[Event]:
    """What happened to a repository until now, from its beginning or after a cursor."""
    until = client.repositories.get(path).revision
    events = client.events.watch(path, cursor=cursor, from_beginning=not cursor, timeout_s=60)
    seen = []
    for event in events:
        seen.append(event)
        if event.revision == until:
            break
    return seen
