"""A team with CI, a submodule and a fork with LFS files gets from a cluster what plain git gives.

Nobody is an admin: Ada writes in `team/`, and Bob reads there and has a fork in `bob/`. A CI job
has a read-only token for one repository. All URLs begin with `forge://`, which each user's
configuration replaces, so both sides make the same trees.
"""

import contextlib
import itertools
from urllib.parse import urlsplit

import pytest
from support.access import unique
from support.git import git
from support.git_lfs import NEW, OLD, LfsTree, LfsUser, held, with_git_lfs
from support.load.operators import ADA
from support.ssh import needs_openssh

import quorepo

pytestmark = pytest.mark.any_cluster

APP, LIBRARY, FORK = "team/app", "team/library", "bob/app"
# Trees hold the ids of the submodule's commits.
DATES = dict.fromkeys(("GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"), "2026-01-05T09:00:00Z")


def url(path):
    return f"forge://{path}.git"


def reaching(base, *settings):
    """The environment of a git that finds `forge://` at the URL `base`."""
    settings = (f"url.{base}/.insteadOf=forge://", "safe.bareRepository=all", *settings)
    return {"GIT_CONFIG_PARAMETERS": " ".join(f"'{setting}'" for setting in settings)}


class PlainGit:
    """Bare repositories in a folder. A fork shares its source's LFS files."""

    def __init__(self, folder):
        self._folder = folder
        # With a folder as its remote, git-lfs does not ask which files are already there.
        settings = "protocol.file.allow=always", "lfs.allowIncompletePush=true"
        self.ada = self.bob = reaching(f"file://{folder}", *settings)
        for path in APP, LIBRARY:
            git("init", "--bare", "--initial-branch=main", self._place(path))

    def _place(self, path):
        return f"{self._folder}/{path}.git"

    def job(self, path, commit=None):
        return self.ada

    def fork(self):
        git("clone", "--bare", self._place(APP), self._place(FORK))
        (self._folder / f"{FORK}.git/lfs").symlink_to(self._folder / f"{APP}.git/lfs")

    def squash(self, path, source, branch):
        tree = LfsTree(self._folder / unique("squash"), url=url(path), environment=self.ada)
        tree.git("fetch", url(source), branch)
        tree.git("merge", "--squash", "FETCH_HEAD")
        tree.git("commit", f"--message={branch}")
        tree.git("push")


class Cluster:
    """The same on a cluster, where Ada, Bob and the jobs each use another node."""

    def __init__(self, demo, way, folder, stack):
        def client(token):
            return stack.enter_context(quorepo.Client(demo.nodes["n1"].grpc, token=token))

        self._demo, self._site, admin = demo, unique("site"), client(demo.token)
        ada, bob = (LfsUser(demo, admin, way, folder / name, role=None) for name in ("ada", "bob"))
        for user, own, other in ((ada, "team/", "bob/"), (bob, "bob/", "team/")):
            admin.access.grant(user.name, "write", self._place(own))
            admin.access.grant(user.name, "read", self._place(other))
        for path in APP, LIBRARY:
            admin.repositories.create(self._place(path), default_branch="main")

        self._as_ada, self._as_bob = client(ada.token), client(bob.token)
        self.ada = ada.environment | reaching(ada.url("n1", self._site).removesuffix(".git"))
        self.bob = bob.environment | reaching(bob.url("n2", self._site).removesuffix(".git"))

    def _place(self, path):
        return f"{self._site}/{path}"

    def job(self, path, commit=None):
        owner = self._as_bob if path == FORK else self._as_ada
        token = owner.access.mint_token(self._place(path), as_name="ci", commit=commit).token
        address = urlsplit(self._demo.nodes["n3"].http).netloc
        return reaching(f"http://ci:{token}@{address}/{self._site}")

    def fork(self):
        self._as_bob.repositories.fork(self._place(APP), self._place(FORK))

    def squash(self, path, source, branch):
        self._as_ada.operations.merge(
            self._place(path),
            "main",
            branch,
            mode="squash",
            message=branch,
            author=ADA,
            source_repository="" if source == path else self._place(source),
        )


def checked_out(tree):
    """A work tree's files, including those of its submodule, and what git says has changed."""
    names = tree.git("ls-files", "--recurse-submodules").stdout.splitlines()
    changes = tree.git("status", "--porcelain").stdout
    files = [name for name in names if (tree.path / name).is_file()]  # a job has no submodule
    return {name: (tree.path / name).read_bytes() for name in files}, changes


class Week:
    """The team's work on one forge."""

    def __init__(self, forge, folder, version):
        self._forge, self._version = forge, version
        self._folders = (folder / f"tree-{number}" for number in itertools.count())

    def _tree(self, user, path="", *, origin=""):
        """A clone of `path`, or a new repository with the remote `origin`."""
        tree = LfsTree(
            next(self._folders),
            self._version,
            url=url(path) if path else None,
            environment=user | DATES,
        )
        if origin:
            tree.git("remote", "add", "origin", url(origin))
        return tree

    def _stored(self, path):
        """A repository's history and LFS files, as a token for it alone gets them."""
        folder, environment = next(self._folders), with_git_lfs() | self._forge.job(path)
        git("clone", "--bare", url(path), str(folder), environment=environment)
        git("lfs", "fetch", "--all", cwd=folder, environment=environment)
        branches = git("branch", "--format=%(refname)", cwd=folder).stdout.split()
        logs = {name: git("log", "--format=%T %s", name, cwd=folder).stdout for name in branches}
        return logs, held(folder)

    def _built(self, job, path, commit):
        """What a CI job checks out. It fetches its commit by id."""
        tree = self._tree(job, origin=path)
        tree.git("fetch", "--depth=1", "origin", commit)
        tree.git("checkout", "--force", "FETCH_HEAD")
        return checked_out(tree)

    def steps(self):
        """Takes each step, and yields its name and its result."""
        forge = self._forge
        library, ada = self._tree(forge.ada, origin=LIBRARY), self._tree(forge.ada, origin=APP)
        library.commit("begin")
        library.git("push", "origin", "main")
        ada.git("submodule", "add", url(LIBRARY), "library")
        ada.commit("begin", {"logo.bin": "first logo"})
        ada.git("push", "origin", "main")
        ada.git("push", "origin", "main:release")

        forge.fork()
        bob = self._tree(forge.bob, FORK)
        bob.git("remote", "add", "upstream", url(APP))
        bob.git("submodule", "update", "--init")
        yield "fork", checked_out(bob)

        # Bob never checks out the second logo, so he could not upload it.
        for logo in "second logo", "third logo":
            ada.commit(logo, {"logo.bin": logo})
        ada.git("push", "origin", "main")
        bob.git("pull", "--ff-only", "upstream", "main")
        bob.git("push", "origin", "main")
        yield "pull from upstream", (checked_out(bob), self._stored(FORK))

        bob.git("switch", "--create", "icon")
        draft = bob.commit("draft", {"icon.bin": "draft of an icon"})
        bob.git("push", "origin", "icon")
        bob.git("reset", "--soft", "main")
        bob.commit("icon", {"icon.bin": "icon"})
        bob.commit("caption", {"caption.txt": "An icon"})
        ada.commit("fourth logo", {"logo.bin": "fourth logo"})
        ada.git("push", "origin", "main")
        bob.git("pull", "--rebase", "upstream", "main")
        bob.git("push", "--force-with-lease", "origin", "icon")
        yield "rebase", (checked_out(bob), self._stored(FORK))

        queued_job = forge.job(FORK)
        forge.squash(APP, FORK, "icon")
        ada.git("pull", "--ff-only", "origin", "main")
        yield "squash", (checked_out(ada), self._stored(APP))

        bob.git("push", "origin", "--delete", "icon")
        yield "a queued job after the deletion", self._built(queued_job, FORK, bob.head())
        yield "a re-run of the first job", self._built(forge.job(FORK, draft), FORK, draft)

        ada.git("switch", "release")
        ada.git("cherry-pick", "main")
        ada.git("push", "origin", "release")
        yield "backport", (checked_out(ada), self._stored(APP))

        # The app pins a commit of the library's branch, which is then squashed and deleted.
        library.git("switch", "--create", "fix")
        library.commit("fix")
        library.git("push", "origin", "fix")
        ada.git("switch", "main")
        ada.git("-C", "library", "pull", "--ff-only", "origin", "fix")
        ada.git("commit", "--all", "--message=update the library")
        ada.git("push", "origin", "main")
        forge.squash(LIBRARY, LIBRARY, "fix")
        library.git("push", "origin", "--delete", "fix")
        bob.git("switch", "main")
        bob.git("pull", "--ff-only", "upstream", "main")
        bob.git("submodule", "update")
        bob.git("push", "origin", "main")
        yield "update of the submodule", (checked_out(bob), self._stored(FORK))


@pytest.fixture(scope="module")
def with_plain_git(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return dict(Week(PlainGit(folder / "forge"), folder, NEW).steps())


@pytest.fixture
def demo(request, shared_cluster):
    return shared_cluster.get(request.session.testsfailed)


@pytest.mark.parametrize(
    ("version", "way"),
    [
        pytest.param(NEW, "http"),
        pytest.param(OLD, "authenticate", marks=needs_openssh),
        pytest.param(NEW, "transfer", marks=needs_openssh),
    ],
)
def test_each_step_has_the_same_result_as_with_a_plain_git_server(
    demo, with_plain_git, version, way, tmp_path
):
    with contextlib.ExitStack() as stack:
        week = Week(Cluster(demo, way, tmp_path, stack), tmp_path, version)
        for step, result in week.steps():
            assert result == with_plain_git[step], step
