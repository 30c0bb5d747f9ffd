"""Prepares the repositories of `bench.lived_in`, on a node and for git.

Both servers get `real` and its `fork`. `behind.git` is a client from before the later pushes.
"""

import itertools
import json
import re
import shutil
import time
import urllib.request

from released.mixed import MixedDemo
from support.repositories.packing import git_bytes
from support.waiting import eventually

from bench.background import settle
from bench.raw_fetch import NO_CACHE, PATIENCE_S, Target, exact_cpu_seconds

_SETTINGS = "-c", "gc.auto=0", "-c", "pack.threads=1", "-c", "http.postBuffer=100m"
_UNPACKED_PUSHES = 200  # git repacks before the last so many
_UNPACK_LIMIT = 100  # the default of `git receive-pack`
_FORK_PUSHES = 10


class Node(MixedDemo):
    """One node without caches of answers. `root` has its data, and git's repositories."""

    def __init__(self, root, program, base_port):
        super().__init__(root / "demo", program, *NO_CACHE, nodes=1)
        self.base_port = base_port
        self.root = root
        self._idle_rate = 0
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def http(self, path, body=None, headers=None):
        headers = {"Authorization": f"Bearer {self.token}", **(headers or {})}
        request = urllib.request.Request(self.nodes["n1"].http + path, body, headers)
        with self._opener.open(request, timeout=PATIENCE_S) as response:
            return response.read()

    def api(self, call, **fields):
        headers = {"Content-Type": "application/json", "Quorepo-Bytes": "text"}
        return json.loads(self.http(f"/quorepo.v1.{call}", json.dumps(fields).encode(), headers))

    def target(self, name):
        return Target("quorepo", self.url("n1", name), self.cpu_s)

    def cpu_s(self):
        return exact_cpu_seconds(self.nodes["n1"].pid)

    def timed(self, work):
        """Returns the result of `work`, and the node's CPU for it beyond that of an idle node."""
        before_s = self.cpu_s()
        began = time.monotonic()
        result = work()
        return result, self.cpu_s() - before_s - self._idle_rate * (time.monotonic() - began)

    def settle(self, *names):
        """Reads the repositories, so that the node builds their tables, and waits for that."""
        for _ in range(2 if names else 1):  # a merge may have made a new pack meanwhile
            for name in names:
                self.target(name).advertisement()
            self._idle_rate = settle(self.nodes["n1"].pid)

    def await_repacks(self):
        """Waits until maintenance has rewritten a tangled pack, or has had its turn to do so.

        An idle node is not enough, because repacks pause for nine times as long as they worked.
        """
        since_s = time.time()
        rewritten = 'upkeep_runs_total{kind="untangle",result="done"}'
        last_turn = 'background_job_success_timestamp_seconds{name="repacks"}'
        eventually(
            lambda: self._metric(rewritten) or self._metric(last_turn) > since_s,
            timeout_s=PATIENCE_S,
            what="the turn of repacks",
        )
        print(f"packs that maintenance untangled: {self._metric(rewritten):.0f}", flush=True)

    def _metric(self, name):
        found = re.search(rf"(?m)^quorepo_{re.escape(name)} (\S+)", self.metrics("n1"))
        return float(found[1]) if found else 0


def run_git(path, *arguments, stdin=b""):
    return git_bytes(*_SETTINGS, *map(str, arguments), cwd=path, stdin=stdin)


def git_lines(path, *arguments):
    return run_git(path, *arguments).decode(errors="surrogateescape").splitlines()


def refs_of(path, *prefixes):
    listed = git_lines(path, "for-each-ref", "--format=%(refname) %(objectname)", *prefixes)
    return dict(line.split(" ") for line in listed)


def without_pulls(refs):
    return {name: oid for name, oid in refs.items() if not name.startswith("refs/pull/")}


def _text(lines):
    return "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")


def _commits(ref, date, parent, changes):
    """Yields a line of commits for `git fast-import`. Each change maps paths to contents."""
    for number, files in enumerate(changes):
        committer = f"committer A <a@example.com> {int(date) + number} +0000"
        yield _text([f"commit {ref}", committer, "data 5", "Work"])
        if number == 0:
            yield _text([f"from {parent}"])
        for path, content in files.items():
            yield b"M 100644 inline %s\ndata %d\n%s\n" % (path, len(content), content)


def add_commits(path, ref, count):
    """Creates `ref` with so many small commits on top of HEAD, dated some months after it."""
    date, head = git_lines(path, "log", "-1", "--format=%ct%n%H")
    changes = ({b"own.txt": b"%d" % number} for number in range(count))
    stream = _commits(ref, int(date) + 10**7, head, changes)
    run_git(path, "fast-import", "--quiet", stdin=b"".join(stream))


def _generate_pulls(source):
    """Gives the newest 3,000 commits a pull request of three drafts each, as if it was squashed."""
    options = "--no-merges", "--raw", "--no-renames", "--no-abbrev", "--format=%x00%ct %P"
    stream = []
    for number, entry in enumerate(run_git(source, "log", "-3000", *options).split(b"\0")[::-1]):
        drafts = [{}, {}, {}]
        for oid, path in re.findall(rb"(?m)^:100644 100644 \w+ (\w+) M\t(.*)", entry)[:2]:
            content = run_git(source, "cat-file", "blob", oid.decode())
            middle = len(content) // 2
            for draft, files in enumerate(drafts):
                files[path] = content[:middle] + b"draft %d" % draft + content[middle + 12 :]
        if drafts[0]:
            date, parent = entry.split()[:2]
            stream += _commits(f"refs/pull/{number}/head", int(date) - 3, parent.decode(), drafts)
    run_git(source, "fast-import", "--quiet", stdin=b"".join(stream))


def new_repository(path, head, refs, *, borrows=None, copies=None):
    """Creates a bare repository that `borrows` a folder of objects, or `copies` from another."""
    run_git(path.parent, "init", "--quiet", "--bare", path)
    run_git(path, "symbolic-ref", "HEAD", head)
    run_git(path, "config", "pack.threads", "1")
    for key in ("allowFilter", "allowAnySHA1InWant", "allowSidebandAll"):
        run_git(path, "config", f"uploadpack.{key}", "true")
    if borrows:
        (path / "objects/info/alternates").write_text(f"{borrows}\n")
    else:
        options = "--revs", "--delta-base-offset", path / "objects/pack/pack"
        run_git(copies, "pack-objects", *options, stdin=_text(refs.values()))
    (path / "packed-refs").write_bytes(_text(f"{refs[name]} {name}" for name in sorted(refs)))
    run_git(path, "pack-refs", "--all")
    return path


def repack(peer):
    """Gives git one pack with bitmaps, packed refs and a commit-graph."""
    run_git(peer, "repack", "-adbq")
    run_git(peer, "pack-refs", "--all")
    run_git(peer, "commit-graph", "write", "--reachable")


def _updates(source, head):
    """Returns (ref, value) by date: each step of the default branch, and every other ref once."""
    line = [one.split() for one in git_lines(source, "log", "--first-parent", "--format=%ct %H")]
    dates = itertools.accumulate((int(date) for date, _ in line), min)
    updates = [(date, head, oid) for date, (_, oid) in zip(dates, line, strict=True)][::-1]
    columns = "--format=0%(committerdate:unix)%(*committerdate:unix) %(refname) %(objectname)"
    for one in git_lines(source, "for-each-ref", columns):
        date, name, oid = one.split(" ")
        if name != head:
            updates.append((int(date), name, oid))
    return [(name, oid) for _, name, oid in sorted(updates, key=lambda update: update[0])]


def _push_to_both(node, source, name, refs, ref, oid):
    """Gives one thin pack to both servers, and notes the update at the end of `refs`."""
    revisions = _text([oid, *(f"^{had}" for had in list(refs.values())[-500:])])
    options = "--revs", "--thin", "--delta-base-offset", "--stdout"
    pack = run_git(source, "pack-objects", *options, stdin=revisions)
    node.target(name).push([(refs.pop(ref, "0" * 40), oid, ref)], pack)
    peer = node.root / f"{name}.git"
    if int.from_bytes(pack[8:12], "big") < _UNPACK_LIMIT:
        run_git(peer, "unpack-objects", stdin=pack)
    else:
        run_git(peer, "index-pack", "--stdin", "--fix-thin", stdin=pack)
    run_git(peer, "update-ref", ref, oid)
    refs[ref] = oid


def _fork(node, source, head, tip):
    target = {"path": "fork", "only": ["HEAD"]}
    node.api("RepositoryService/ForkRepository", path="real", fork_target=target)
    refs = {head: tip}
    new_repository(node.root / "fork.git", head, refs, borrows="../../real.git/objects")
    add_commits(source, "refs/fork", _FORK_PUSHES)
    for oid in git_lines(source, "rev-list", "--reverse", "HEAD..refs/fork"):
        _push_to_both(node, source, "fork", refs, "refs/heads/work-in-the-fork", oid)


def prepare(node, mirror, pushes, repacks_source):
    """Fills a stopped node and git's repositories from `mirror`, which it only reads."""
    [head] = git_lines(mirror, "rev-parse", "--symbolic-full-name", "HEAD")
    head = "refs/heads/main" if head == "HEAD" else head
    refs = refs_of(mirror, "refs/heads", "refs/tags", "refs/pull")
    [refs[head]] = git_lines(mirror, "rev-parse", "HEAD")
    [objects] = git_lines(mirror, "rev-parse", "--git-path", "objects")
    source = new_repository(node.root / "source.git", head, refs, borrows=mirror / objects)
    if refs == without_pulls(refs):
        _generate_pulls(source)
        repacks_source = True  # fast-import makes poor deltas
    if repacks_source:
        run_git(source, "repack", "-adfq")
        (source / "objects/info/alternates").unlink()  # or git could reuse the mirror's deltas
    run_git(source, "pack-refs", "--all")
    run_git(source, "commit-graph", "write", "--reachable")
    updates = _updates(source, head)
    first = max(0, len(updates) - pushes)
    # Branches come last, because a push leaves out only what the last refs reach.
    refs = dict(sorted(updates[:first], key=lambda update: update[0].startswith("refs/heads/")))
    if head not in refs:
        raise SystemExit(f"the history has only {len(updates)} changes; lower --pushes")
    peer = new_repository(node.root / "real.git", head, refs, copies=source)
    repack(peer)
    new_repository(node.root / "behind.git", head, without_pulls(refs), copies=peer)
    with node:
        branch = head.removeprefix("refs/heads/")
        node.api("RepositoryService/CreateRepository", path="real", default_branch=branch)
        [pack] = peer.glob("objects/pack/*.pack")
        node.target("real").push([("0" * 40, oid, name) for name, oid in refs.items()], pack)
        for count, (ref, oid) in enumerate(updates[first:], 1):
            _push_to_both(node, source, "real", refs, ref, oid)
            if count == pushes - _UNPACKED_PUSHES:
                repack(peer)
        node.settle("real")
        if repacks_source:  # a fork keeps the packs that it starts with
            node.await_repacks()
            node.settle("real")
        _fork(node, source, head, refs[head])
        node.settle("real", "fork")
    shutil.rmtree(source)
