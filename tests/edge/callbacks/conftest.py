"""One edge with gRPC and SSH per module; a folder of repositories and its callback per test."""

import pytest
from support.access import unique
from support.callbacks import SECRET, serving_hook
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.ssh import make_key

import quorepo


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    with serving_api(
        folder / "data",
        ssh={"host_key_files": [folder / "host"]},
        api={"over_http": True},
        git={"hidden_refs": ["refs/keep"]},
        callbacks={"allow_http": True, "allow_private": True},
        imports={"allow_http": True, "allow_private": True},
    ) as api:
        yield api


@pytest.fixture
def edge(api):
    return api.under_test.edge


@pytest.fixture
def client_of(edge):
    return lambda token: quorepo.Client(edge.config.listen.grpc, token=token, attempt_timeout_s=30)


@pytest.fixture
def admin(client_of):
    with client_of(TOKEN) as client:
        yield client


@pytest.fixture
def team():
    return unique("team") + "/"


@pytest.fixture
def app(team):
    return f"{team}app"


@pytest.fixture
def hook(admin, team):
    """The callback of `team`; `hook.set` sets it anew."""
    with serving_hook() as hook:
        hook.set = lambda timeout_s=60, **options: admin.callbacks.set(
            team, hook.url, secret=SECRET, timeout_s=timeout_s, **options
        )
        hook.set()
        yield hook
        admin.callbacks.remove(team)


@pytest.fixture
def work(tmp_path):
    work = WorkTree(tmp_path / "work")
    work.commit("first", {"README": "hello\n"})
    return work


@pytest.fixture
def push(api, work, app):
    def push(*arguments, token=TOKEN, check=True):
        return work.git("push", api.under_test.url(app, token), *arguments, check=check)

    return push
