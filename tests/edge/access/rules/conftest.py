"""One edge with HTTP, SSH and gRPC for all tests of rules, and a repository per test."""

import asyncio

import pytest
from support.access import add_user, unique
from support.edge import TOKEN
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
        push={"create_on_push": True, "land_prefix": "refs/land"},
        limits={"refs_per_transaction_max": 20},
        imports={"allow_http": True, "allow_private": True},
    ) as api:
        yield api


@pytest.fixture
def admin(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


@pytest.fixture
def team():
    return unique("team") + "/"


@pytest.fixture
def user(api, team):
    return add_user(api, "write", team)


@pytest.fixture
def writer(api, user):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=user.token) as client:
        yield client


def two_branches(work):
    work.commit("first")
    work.git("tag", "v1")
    work.git("switch", "--quiet", "--create", "other")
    work.commit("other", {"other": "other"})
    work.git("switch", "--quiet", "main")
    work.commit("second")


@pytest.fixture
def app(api, team, work):
    """Has `main` and `other`, each one commit after the tag `v1`."""
    work.fill(two_branches)
    work.git("push", api.under_test.url(f"{team}app"), "main", "other", "v1")
    return f"{team}app"


@pytest.fixture
def push(api, app, work):
    """Pushes with git, and gives the reasons of the refused refs by their short names."""

    def push(*arguments, token=TOKEN, url="", environment=None):
        url = url or api.under_test.url(app, token)
        done = work.git(
            "push", "--porcelain", url, *arguments, check=False, environment=environment
        )
        lines = [line.split("\t") for line in done.stdout.splitlines() if line.startswith("!")]
        assert bool(lines) == bool(done.returncode), done.stderr
        return {
            refs.partition(":")[2].split("/", 2)[2]: why.removeprefix("[remote rejected] (")[:-1]
            for _mark, refs, why in lines
        }

    return push


@pytest.fixture
def after_job(api, monkeypatch):
    """Does something once, after a worker's job of this name and before its request goes on."""
    pool = type(api.under_test.edge.pools.workers)
    run, waiting = pool.run, {}

    async def run_and_act(self, job, *arguments, **named):
        result = await run(self, job, *arguments, **named)
        if action := waiting.pop(job.name, None):
            await asyncio.to_thread(action)
        return result

    monkeypatch.setattr(pool, "run", run_and_act)
    yield waiting.__setitem__
    assert not waiting
