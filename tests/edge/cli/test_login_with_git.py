"""`quorepo login` with real git and git-lfs, and a provider whose tokens expire on demand."""

import base64
import contextlib
import hashlib
import itertools
import time
import uuid
from types import SimpleNamespace

import pytest
from support import cli
from support.git import WorkTree, use_ref_files
from support.git_lfs import NEW, OLD, LfsTree, with_git_lfs
from support.grpc_api import serving_api
from support.nginx import running_nginx, shipped_server
from support.oidc import DISCOVERY, GITLAB, serving_provider
from support.other_clients import installed

import quorepo
from quorepo import errors
from quorepo.rpc.cli.common import oidc
from quorepo.rpc.edge.lfs.tokens import TransferTokens


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=callbacks) as api:
        yield api


@pytest.fixture
def sso(api, client, team, tmp_path, monkeypatch):
    """A provider that approves at once, and requires PKCE as Keycloak can."""
    directory, ahead_s, challenges = api.under_test.edge.replica.directory, [], []
    monkeypatch.setattr(directory, "now_ms", lambda: int((time.time() + sum(ahead_s)) * 1000))
    no_pauses = SimpleNamespace(sleep=lambda _: None, monotonic=time.monotonic, time=time.time)
    monkeypatch.setattr(oidc, "time", no_pauses)

    def offer(form):
        challenges.append((form["code_challenge_method"], form["code_challenge"] + "="))
        return {"verification_uri": "page", "user_code": "A", "device_code": "d", "expires_in": 60}

    def tokens(form):
        if "device_code" in form:
            digest = hashlib.sha256(form["code_verifier"].encode()).digest()
            assert challenges.pop() == ("S256", base64.urlsafe_b64encode(digest).decode())
        sso.issued.append(sso.token(sso.person, 300 + sum(ahead_s), jti=len(sso.issued)))
        return {"id_token": sso.issued[-1], "refresh_token": "r"}

    def expire(_form=None):
        ahead_s.append(1000)
        return {}

    def log_in(*options, url=f"http://{api.under_test.address}"):
        sso.remote = f"{url}/{team}/app"
        return cli.runner(tmp_path, "")("login", url, "--git", *options, **sso.git_environment)

    with serving_provider() as sso:
        sso.person = {"sub": "17", "aud": "app", "groups": ["developers"]}
        sso.issued, sso.expire, sso.log_in = [], expire, log_in
        sso.git_environment = {"GIT_CONFIG_GLOBAL": str(tmp_path / ".gitconfig")}
        sso.documents |= {"/device": offer, "/token": tokens, "/expire": expire}
        sso.documents[DISCOVERY] |= {
            "device_authorization_endpoint": f"{sso.url}/device",
            "token_endpoint": f"{sso.url}/token",
            "code_challenge_methods_supported": ["plain", "S256"],
        }
        client.access.add_oidc_issuer(sso.name, sso.url, client_id="app")
        rights = {"repositories": f"{team}/", "operations": ["write", "create"]}
        client.access.bind(sso.name, "all", claims={"groups": "developers"}, **rights)
        yield sso
        client.access.remove_issuer(sso.name)


def programs(sso, git="2.56.0", lfs=NEW):
    folder = installed(f"git-{git}/.complete").parent / "bin"
    return {**sso.git_environment, "PATH": f"{folder}:{with_git_lfs(lfs)['PATH']}"}


@pytest.mark.parametrize("size", [1, 40_000])  # git streams more than 1 MiB, after a probe
def test_push_succeeds_if_its_token_expires_during_the_pre_push_hook(sso, tmp_path, size):
    assert sso.log_in().exit_code == 0
    work = WorkTree(tmp_path / "work")
    work.commit("first", {"noise": hashlib.shake_128().digest(size * 32)})
    hook = tmp_path / "pre-push"
    hook.write_text(f"#!/bin/sh\ncurl -fsS {sso.url}/expire\n")
    hook.chmod(0o755)
    work.git("config", "core.hooksPath", str(tmp_path))
    work.git("push", sso.remote, "main", environment=programs(sso))
    assert len(sso.issued) == 2


@pytest.mark.parametrize("lfs", [pytest.param(OLD, marks=pytest.mark.slow), NEW])
def test_push_succeeds_if_its_token_expires_during_an_lfs_upload(sso, tmp_path, monkeypatch, lfs):
    holder, uploads = TransferTokens.holder, itertools.count()

    def expiring(*arguments):
        if next(uploads) == 0:
            sso.expire()
        return holder(*arguments)

    monkeypatch.setattr(TransferTokens, "holder", expiring)
    assert sso.log_in().exit_code == 0
    work = LfsTree(tmp_path / "work", environment=programs(sso, lfs=lfs))
    work.commit("first", {"a.bin": "large"})
    work.git("push", sso.remote, "main")
    assert len(sso.issued) == 2


def test_user_removed_from_the_group_is_refused_without_a_retry_loop_and_stays_logged_in(
    sso, tmp_path
):
    assert sso.log_in().exit_code == 0
    work = LfsTree(tmp_path / "work", environment=programs(sso))
    work.commit("first", {"a.bin": "large"})
    sso.person["groups"] = []
    sso.expire()
    assert "no binding matches" in work.git("push", sso.remote, "main", check=False).stderr
    assert len(sso.issued) == 2
    assert "being refused" in work.git("lfs", "push", sso.remote, "main", check=False).stderr
    sso.person["groups"] = ["developers"]
    work.git("push", sso.remote, "main")


def test_an_old_git_gets_a_new_token_for_its_next_command(sso, work, tmp_path):
    assert sso.log_in().exit_code == 0
    work.commit("first")
    sso.expire()
    use_ref_files(work.path / ".git")
    old = programs(sso, git="2.12.2") | {"HOME": str(tmp_path)}  # it has no GIT_CONFIG_GLOBAL
    assert work.git("push", sso.remote, "main", environment=old, check=False).returncode
    work.git("push", sso.remote, "main", environment=old)


@contextlib.contextmanager
def behind_nginx(api, sso, folder, buffers="4 32k"):
    server = shipped_server(api.under_test.address).replace("4 32k", buffers)
    with running_nginx(folder, server) as nginx:
        yield sso.log_in("--ca-file", str(nginx.certificate), url=f"https://{nginx.address}")


def test_200_groups_work_through_nginx_and_grpc(api, sso, endpoint, tmp_path):
    sso.person["groups"] += [f"/company/department/{uuid.uuid4()}" for _ in range(199)]
    with behind_nginx(api, sso, tmp_path) as done:
        assert done.exit_code == 0, done.output
        work = LfsTree(tmp_path / "work", environment=sso.git_environment)
        work.commit("first", {"a.bin": "large"})
        work.git("push", sso.remote, "main")
        work.git("clone", sso.remote, "copy")
    assert (work.path / "copy/a.bin").read_text() == "large"
    with quorepo.Client(endpoint, token=sso.issued[0]) as person:
        assert all(person.access.caller() for _ in range(10))


@pytest.mark.parametrize(("count", "cause"), [(200, "a proxy refuses"), (450, "the cluster takes")])
def test_login_refuses_a_token_that_git_could_not_send(api, sso, tmp_path, count, cause):
    sso.person["groups"] += [str(uuid.uuid4()) for _ in range(count)]
    with behind_nginx(api, sso, tmp_path, "4 8k") as done:
        assert done.exit_code == 1
        assert cause in done.stderr


def test_refused_login_shows_the_tokens_claims_but_not_the_token(sso):
    sso.person["groups"] = ["/developers"]
    said = sso.log_in().stderr
    assert '"groups": ["/developers"]' in said
    assert not any(part in said for part in sso.issued[0].split("."))


def test_gitlab_group_binding_accepts_user_logins_and_refuses_ci_job_tokens(sso, client, endpoint):
    def warnings(client_id="app"):
        added = client.access.add_oidc_issuer(sso.name, sso.url, client_id=client_id, replace=True)
        return added.change.warnings

    def bind(glob):
        client.access.bind(
            sso.name, "all", globs={"groups_direct": glob}, repositories="a/", replace=True
        )

    del sso.documents[DISCOVERY]["device_authorization_endpoint"]
    assert "no device flow" in warnings()[0]
    assert not warnings(client_id="")
    with pytest.raises(errors.InvalidArgument):
        bind("acme/*")
    sso.documents[DISCOVERY]["grant_types_supported"] = ["device_code"]
    sso.documents["/oauth/authorize_device"] = sso.documents.pop("/device")
    assert not warnings()
    with pytest.raises(errors.InvalidArgument):
        bind("acme*")
    bind("acme/*")
    sso.person["groups_direct"] = GITLAB["groups_direct"]
    assert sso.log_in().exit_code == 0
    for sub in (GITLAB["sub"], "project_id:20:ref:main"):
        job = quorepo.Client(endpoint, token=sso.token(GITLAB, aud="app", sub=sub))
        with job, pytest.raises(errors.Unauthenticated, match="'sub'"):
            job.access.caller()
