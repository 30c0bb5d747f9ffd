"""The rows of `bench.lived_in`: what people and CI jobs do with a repository on a forge."""

import io
import shutil
import tarfile
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple

from bench.lived_in_state import (
    add_commits,
    git_lines,
    new_repository,
    refs_of,
    run_git,
    without_pulls,
)
from bench.raw_fetch import WrongAnswer, fetch_request

_BRANCHES = "+refs/heads/*:refs/remotes/origin/*"
_BLOBLESS, _TREELESS = "--filter=blob:none", "--filter=tree:0"
_FIRST_REFS = "for-each-ref", "--count=100", "--format=%(refname)"
_BLAMED_VERSIONS = 15
_AFTER_OPTIMIZE = (
    "clone",
    "clone of an old tag",
    "--depth 1 of an old commit",
    "fetch of a new pull request",
    "fetch of the later pushes",
)


class Row(NamedTuple):
    """A row calls `action(folder, input)` for each input, in a new client of the kind `client`."""

    name: str
    client: str | None
    action: Callable
    inputs: Sequence = (None,)


class Rows:
    """Picks the commits, refs and files that the rows ask for, and makes their clients."""

    def __init__(self, relay):
        self._relay = relay
        self._node = relay.node
        self._peer = peer = relay.peer
        self._refs = refs = refs_of(peer)
        self._line = line = git_lines(peer, "rev-list", "--first-parent", "HEAD")
        [self._head] = git_lines(peer, "symbolic-ref", "HEAD")
        by_date = partial(
            git_lines, peer, "for-each-ref", "--sort=creatordate", "--format=%(refname)"
        )
        merged = set(git_lines(peer, "rev-list", "--branches", "--tags"))
        pulls = [name for name in by_date("refs/pull/*/head") if refs[name] not in merged]
        self._new_pulls = pulls[-25::5]
        self._old_pulls = pulls[len(pulls) // 2 :: 20][:5]
        self._old = line[len(line) // 2 : -1 : 20][:3]
        self._recent = line[:-1][20:50:10]
        self._old_tag = (by_date(f"--merged={self._old[0]}", "refs/tags") or self._old[:1])[-1]
        new_repository(peer.with_name("current.git"), self._head, without_pulls(refs), copies=peer)

    def as_pushed(self):
        return [*self._clones(), *self._fetches(), *self._lazy_fetches(), *self._api_reads()]

    def optimized(self):
        rows = (row for row in (*self._clones(), *self._fetches()) if row.name in _AFTER_OPTIMIZE)
        return [row._replace(name=f"optimized: {row.name}") for row in rows]

    def warm_up(self):
        """Waits for the node's tables, and starts its workers."""
        self._node.settle("real", "fork")
        for oid in self._line[1:4]:
            _fetch("--depth=2")(self.new_client("empty"), oid)
        self._node.settle()

    def new_client(self, kind):
        """Returns a new client's folder. `kind` is None for no repository, "empty", "current",
        "behind" by the later pushes, or an option of `git clone`."""
        path = self._node.root / "client"
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir()
        if kind is None:
            return path
        if kind == "empty":
            run_git(path, "init", "--quiet")
        else:
            model = path.with_name(f"{kind}.git".replace(":", ""))
            if not model.exists():
                run_git(path, "clone", "--quiet", "--bare", kind, self._peer.as_uri(), model)
            shutil.copytree(model, path / ".git")
            run_git(path, "config", "core.bare", "false")
        run_git(path, "config", "remote.origin.url", self._url("real"))
        return path

    def _url(self, name):
        return f"{self._relay.url}/{name}.git"

    def _clones(self):
        def clone(*options, name="real"):
            return _command("clone", "--quiet", "--bare", *options, self._url(name), ".")

        yield Row("clone", None, clone())
        yield Row("clone --single-branch", None, clone("--single-branch"))
        yield Row("clone of a fork", None, clone(name="fork"))
        yield Row("clone of an old tag", "empty", _fetch(), [self._old_tag])
        yield Row("clone --mirror", None, self._fetch_all_refs, [()])
        yield Row("clone --depth 1", None, clone("--depth=1"))
        for option in (_BLOBLESS, _TREELESS, "--filter=blob:limit=1m"):
            yield Row(f"clone {option}", None, clone(option))
        for depth, what, inputs in (
            (1, "a pull request", self._new_pulls[:3]),
            (50, "a pull request", self._new_pulls[:3]),
            (1, "an old commit", self._old),
        ):
            action = _fetch(f"--depth={depth}", "--no-tags")
            yield Row(f"--depth {depth} of {what}", "empty", action, inputs)

    def _fetches(self):
        def with_local_commits(path, _):
            add_commits(path, "refs/heads/my-own", 1000)
            _fetch()(path, None)

        cloned = list(without_pulls(self._refs).values())
        old_protocol = _command("-c", "protocol.version=0", "fetch", "--quiet", "origin", _BRANCHES)
        yield Row("fetch --unshallow", "--depth=1", _fetch("--unshallow"), [self._head])
        yield Row("fetch of a new pull request", "current", _fetch(), self._new_pulls)
        yield Row("fetch of an old pull request", "current", _fetch(), self._old_pulls)
        yield Row("fetch of all pull requests", None, self._fetch_all_refs, [cloned])
        yield Row("fetch of the later pushes", "behind", _fetch())
        yield Row("fetch with 1,000 local commits", "behind", with_local_commits)
        yield Row("fetch from a fork", "current", _fetch(remote=self._url("fork")))
        yield Row("fetch of nothing", "current", _fetch())
        yield Row("fetch of nothing, protocol 0", "current", old_protocol)

    def _fetch_all_refs(self, _, haves):
        """Asks without git's client, which would take a minute, and checks only the count."""
        wants = sorted(set(self._refs.values()).difference(haves))
        self._relay.ask_both("/real.git/git-upload-pack", fetch_request(wants, haves), "version=2")
        if self._relay.run.ours.objects < self._count(*wants, *haves) - self._count(*haves):
            raise WrongAnswer("objects are missing")

    def _count(self, *tips):
        """Counts the objects that `tips` reach. git's own answer may have too many."""
        words = "rev-list", "--objects", "--count", "--use-bitmap-index", "--stdin"
        return int(run_git(self._peer, *words, stdin="\n".join(tips).encode())) if tips else 0

    def _lazy_fetches(self):
        names = partial(git_lines, self._peer, "-c", "core.quotePath=false")
        files = names("ls-tree", "-r", "--name-only", "HEAD")
        changes = Counter(
            names("log", "--format=", "--name-only", "--no-renames", f"{self._old[0]}..")
        )
        blamed = min(files, key=lambda path: abs(changes[path] - _BLAMED_VERSIONS))
        checkout = _command("checkout", "-qf", "HEAD")
        old_checkout = _command("checkout", "-qf", self._old_tag)

        def sparse(path, _):
            run_git(path, "sparse-checkout", "set", PurePosixPath(files[len(files) // 2]).parent)
            checkout(path, None)

        def read(path, words):
            if run_git(path, *words) != run_git(self._peer, *words):
                raise WrongAnswer(f"git {words[0]} shows something else in the clone")

        def show(path, oid):
            read(path, ("diff", "--full-index", f"{oid}~..{oid}"))

        def by_turns(path, _):
            commits = self._line[len(self._line) // 3 : -1]
            for oid, name in zip(commits, ["real", "fork"] * 3, strict=False):
                run_git(path, "config", "remote.origin.url", self._url(name))
                show(path, oid)

        log = "log", "-p", "-20", "--full-index", "--format=%H"
        yield Row("blob:none, checkout", _BLOBLESS, checkout)
        yield Row("blob:none, sparse checkout", _BLOBLESS, sparse)
        yield Row("blob:none, checkout of an old tag", _BLOBLESS, old_checkout)
        yield Row("blob:none, show a recent commit", _BLOBLESS, show, self._recent)
        yield Row("blob:none, show an old commit", _BLOBLESS, show, self._old)
        yield Row("blob:none, show in source and fork by turns", _BLOBLESS, by_turns)
        yield Row("blob:none, blame", _BLOBLESS, read, [("blame", "-l", "HEAD", "--", blamed)])
        yield Row("blob:none, log -p -20", _BLOBLESS, read, [log])
        yield Row("tree:0, checkout", _TREELESS, checkout)
        yield Row("tree:0, checkout of an old tag", _TREELESS, old_checkout)

    def _api_reads(self):
        searched = [self._line[len(self._line) * eighths // 8] for eighths in range(3)]
        yield Row("archive of an old commit", None, self._archive, self._old)
        for name, action, inputs in (
            ("search in files", self._search_files, searched),
            ("search in messages", self._search_messages, ["overflow", "deadlock", "regression"]),
            ("tags that contain an old commit", partial(self._containing, "refs/tags/"), self._old),
            ("refs that contain a recent commit", partial(self._containing, "refs/"), self._recent),
            ("merge base of an old pull request", self._merge_base, self._old_pulls),
            ("ahead and behind of an old pull request", self._diverging, self._old_pulls),
            ("branches by date", self._newest, ["refs/heads/"] * 3),
            ("pull requests by date", self._newest, ["refs/pull/"] * 3),
        ):
            yield Row(f"API: {name}", None, action, inputs)

    def _call(self, name, **fields):
        return partial(self._node.api, name, repository="real", **fields)

    def _archive(self, _, oid):
        call = partial(self._node.http, f"/real.git/archive/{oid}.tar.gz?lfs=false")
        words = "archive", "--format=tar.gz", "--prefix=a/", oid
        self._relay.compare(call, _archived_files, words, _archived_files)

    def _search_files(self, _, oid):
        query = {"pattern": "workaround", "ignore_case": True, "matches_max": 1000}
        self._relay.compare(
            self._call("CommitService/SearchContent", commit=oid, **query),
            lambda answer: len(answer.get("matches", [])),
            ("grep", "--threads=1", "-IFi", query["pattern"], oid),
            lambda output: min(query["matches_max"], output.count(b"\n")),
        )

    def _search_messages(self, _, word):
        self._relay.compare(
            self._call("CommitService/ListCommits", message_contains=word),
            lambda answer: [commit["oid"] for commit in answer.get("commits", [])],
            ("rev-list", "-100", "-F", f"--grep={word}", "HEAD"),
        )

    def _containing(self, prefix, _, oid):
        call = self._call("RefService/ListRefsContaining", commit=oid, prefix=prefix)
        self._relay.compare(call, _ref_names, (*_FIRST_REFS, f"--contains={oid}", prefix))

    def _merge_base(self, _, ref):
        self._relay.compare(
            self._call("RefService/FindMergeBase", commits=["HEAD", ref]),
            lambda answer: answer.get("oids", []),
            ("merge-base", "--all", "HEAD", ref),
        )

    def _diverging(self, _, ref):
        self._relay.compare(
            self._call("CommitService/CountDivergingCommits", left="HEAD", right=ref),
            lambda answer: [str(answer.get(side, 0)) for side in ("left_count", "right_count")],
            ("rev-list", "--count", "--left-right", f"HEAD...{ref}"),
        )

    def _newest(self, _, prefix):
        order = {"order": "REF_ORDER_COMMITTER_DATE", "descending": True}
        call = self._call("RefService/ListRefs", prefix=prefix, **order)
        words = *_FIRST_REFS, "--sort=-refname", "--sort=-committerdate", prefix
        self._relay.compare(call, _ref_names, words)


def _command(*words):
    return lambda path, _: run_git(path, *words)


def _fetch(*options, remote="origin"):
    """Returns an action that fetches its input, or all branches if that is None."""

    def action(path, ref):
        refspec = f"+{ref}:refs/fetched" if ref else _BRANCHES
        run_git(path, "fetch", "--quiet", *options, remote, refspec)

    return action


def _ref_names(answer):
    return [ref["name"] for ref in answer.get("refs", [])]


def _archived_files(archive):
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = (member for member in tar if member.isfile())
        return {file.name.partition("/")[2]: tar.extractfile(file).read() for file in files}
