"""An edge that runs mirrors, and a repository of git's own server that it may follow."""

import contextlib
import shutil
from pathlib import Path

import pytest
from support.edge import TOKEN
from support.git import WorkTree, git
from support.grpc_api import serving_api
from support.http_backend import backend, bare_clone
from support.ssh import make_key

from quorepo.rpc.features.mirrors import runner


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    sections = {
        "ssh": {"host_key_files": [folder / "host"]},
        "imports": {"allow_http": True, "allow_private": True},
        "callbacks": {"allow_http": True, "allow_private": True},
        "push": {"land_prefix": "refs/land"},
        "git": {"hidden_refs": ["refs/heads/internal"]},
    }
    with serving_api(folder / "data", **sections) as api:
        yield api


@pytest.fixture(scope="module")
def _running(api):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"_TICK_S": 0.1, "_IDLE_TICK_S": 0.1, "_REVIEW_S": 0.3}.items():
            patch.setattr(runner, name, value)
        with api.under_test.running(api.under_test.edge.mirrors.runner.job()):
            yield


def one_commit(work):
    work.commit("first", {"a": "a"})
    work.git("tag", "--annotate", "--message=one", "v1")
    work.git("branch", "topic")


class Old:
    """The other server's repository with a work tree, and the path of its mirror."""

    def __init__(self, api, client, path, served, object_format="sha1"):
        self.client, self.path, self.served = client, path, served
        self.work = work = WorkTree(served.root / object_format, object_format=object_format)
        work.fill(one_commit)
        self.first = work.head()
        self.bare = Path(f"{work.path}.git")
        bare_clone(work.path, self.bare)
        self.url, self.here = served.url(self.bare.name), api.under_test.url(path)

    def push(self, *refs):
        self.work.git("push", "--quiet", "--force", str(self.bare), *refs)

    def git(self, *arguments, **more):
        return git("--git-dir", str(self.bare), *arguments, **more)

    @contextlib.contextmanager
    def undecided(self):
        """Shows an empty SHA-1 repository meanwhile, as quorepo does before a first push."""
        aside = self.bare.rename(f"{self.bare}.aside")
        git("init", "--quiet", "--bare", "--object-format=sha1", str(self.bare))
        yield
        shutil.rmtree(self.bare)
        aside.rename(self.bare)

    def follow(self, **options):
        """Adds the pull mirror, and gives what `synced` gives."""
        self.client.mirrors.add(self.path, self.url, "pull", **options)
        return self.synced()

    def status(self):
        """After a run."""
        return self.client.mirrors.sync(self.path)[0].status

    def synced(self):
        """The reasons of the refs that a good run has left alone."""
        status = self.status()
        assert (status.is_failing, status.waits) == (False, ""), status
        return {ref.name: ref.reason for ref in status.left_alone}


@pytest.fixture
def old(request, api, _running, client, team, tmp_path):
    with backend(tmp_path) as served:
        yield Old(api, client, f"{team}/app", served, getattr(request, "param", "sha1"))
        for mirror in list(client.mirrors.list()):
            client.mirrors.remove(mirror.path, mirror.url)
