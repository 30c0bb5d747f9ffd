"""One history, as the repository `app` of a node and as `source.git` of git."""

import contextlib
import functools
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.waiting import eventually

from bench.background import underived
from bench.raw_fetch import Target
from bench.suite.costs import usage
from bench.suite.node import Node
from bench.suite.peers import git_behind_nginx
from bench.suite.programs import NEW_GIT, OLD_GIT, name_of_git
from bench.suite.samples import Samples
from bench.suite.workspace import Git, Workspace


@contextlib.contextmanager
def open_site(folder, source):
    """Yields a `Site` with the branches and tags of `source`, and its HEAD as `main`."""
    workspace = Workspace(folder)
    git = Git(workspace, NEW_GIT, name_of_git(NEW_GIT), source)
    with git_behind_nginx(git) as (nginx, tls):
        workspace.environment["GIT_SSL_CAINFO"] = str(tls.certificate)
        site = Site(_borrow(git), nginx, tls)
        try:
            yield site
        finally:
            site.node.stop()


def _borrow(source):
    """Returns a new repository with the source's refs, which borrows its objects."""
    copy = source.init("git/source.git", "--bare")
    objects = source.line("rev-parse", "--path-format=absolute", "--git-path", "objects")
    _alternates(copy).write_text(objects)

    listed = source.lines(
        "for-each-ref", "--format=%(refname) %(objectname)", "refs/heads", "refs/tags"
    )
    refs = dict(line.split() for line in listed if not line.startswith("refs/heads/main/"))
    refs["refs/heads/main"] = source.line("rev-parse", "HEAD")
    commands = "".join(f"create {name} {oid}\n" for name, oid in refs.items())
    copy("-c", "core.fsync=none", "update-ref", "--stdin", stdin=commands.encode())
    copy("pack-refs", "--all")
    return copy


def _alternates(git):
    return Path(git.folder, "objects/info/alternates")


class Site:
    """What the parts work with. At first, the node does not run and git has no bitmaps."""

    def __init__(self, git, nginx, tls):
        self.git, self.nginx, self.tls, self.workspace = git, nginx, tls, git.workspace
        self.old_git = Git(git.workspace, OLD_GIT, name_of_git(OLD_GIT), git.folder)
        self.node = Node(git.workspace, tls)
        self.tips = sorted(set(git.lines("for-each-ref", "--format=%(objectname)")))
        self._trust = ssl.create_default_context(cafile=tls.certificate)
        self._is_published = False

    @functools.cached_property
    def samples(self):
        return Samples(self.git)

    @functools.cached_property
    def checked_clone(self):
        """The `Usage` of a copy in which git checks each object."""
        copy = self.workspace.cleared("copy")
        with usage() as used:
            self.git("-c", "fetch.fsckObjects", "clone", "-q", "--mirror", "--no-local", ".", copy)
        self.workspace.cleared("copy")
        return used

    def optimize_git(self):
        """Gives git one pack with bitmaps, and a commit-graph with path filters."""
        if _alternates(self.git).exists():
            self.git("repack", "-adbq")
            _alternates(self.git).unlink()
            self.git("commit-graph", "write", "--reachable", "--changed-paths")

    def publish(self):
        """Prepares both sides for reads, as far as no part has done it. The node then runs."""
        if self._is_published and self.node.process:
            return

        with ThreadPoolExecutor() as threads:
            optimized = threads.submit(self.optimize_git)
            if not self.node.process:
                self.node.start()
            if not self.node.client.repositories.exists("app"):
                self.node.client.repositories.create("app", default_branch="main")
            self.push(self.node.url("app"))
            self.node.client.access.grant("@anyone", "read", "app")
            self.wait_for_tables("app")
            optimized.result()

        self.node.client.commits.last_for_path("app", self.samples.busy_files[0], "main")
        self.node.calibrate()
        self._is_published = True

    def push(self, url):
        self.git("push", "-q", "--mirror", url)

    def wait_for_tables(self, repository):
        """Makes the node build its tables, which the first read starts, and waits for them."""
        self.git("ls-remote", self.node.url(repository))
        data_dir = self.node.layout.data_dir
        eventually(lambda: not underived(data_dir), timeout_s=90, what="the node's tables")

    def post(self, url, request):
        """Sends a request of git's protocol without git's client, and returns the answer."""
        answer = self.workspace.folder / "answer"
        trust = self._trust if url.startswith("https:") else None
        Target("", url, float, tls=trust).post(request, answer)
        return answer.read_bytes()
