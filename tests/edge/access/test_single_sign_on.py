"""People log in through a real OpenID Connect provider, and are shown by a readable name."""

import contextlib
import json
import re
import shlex
from datetime import UTC, datetime

import pytest
import urllib3
from support import cli
from support.access import add_user, mint
from support.git import refs_of
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.nodes.manual_pages import chapter
from support.oidc import serving_provider
from support.pages import Browser
from support.sso.provider import running_provider

import quorepo
from quorepo import errors
from quorepo.rpc.common.tokens import LOGIN_PATH


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=callbacks) as api:
        yield api


@pytest.fixture(scope="module")
def run(api, tmp_path_factory):
    return cli.runner(tmp_path_factory.mktemp("home"), api.under_test.edge.config.listen.grpc)


@pytest.fixture(scope="module")
def provider(run):
    """The provider, after the commands of the manual."""
    commands = re.findall(r"^quorepo (.*)", chapter("access.md", "Single sign-on"), re.M)
    assert len(commands) <= 5
    with running_provider() as provider:
        for command in commands:
            done = run(*shlex.split(command.replace("https://id.example.com", provider.url)))
            assert done.exit_code == 0, done.output
        yield provider


def id_token(provider, sub, group="developers", **claims):
    provider.set_person(sub, groups=[group], **claims)
    return provider.log_in(sub)["id_token"]


def caller(endpoint, token):
    with quorepo.Client(endpoint, token=token) as client:
        return client.access.caller()


def published(api):
    with urllib3.PoolManager() as pool:
        return pool.request("GET", f"http://{api.under_test.address}{LOGIN_PATH}").json()


def test_manuals_sso_setup_lets_developers_push_and_support_read_and_refuses_other_groups(
    api, endpoint, provider, work
):
    url, developer = api.under_test.url, id_token(provider, "dev")
    work.commit("first")
    work.git("push", url("team/app", developer), "main")
    support = url("team/app", id_token(provider, "helper", "support"))
    assert "refs/heads/main" in refs_of(support)
    assert work.git("push", support, "main:other", check=False).returncode
    with pytest.raises(errors.Unauthenticated, match="'groups' does not match"):
        caller(endpoint, id_token(provider, "seller", "sales"))
    with quorepo.Client(endpoint, token=developer) as own, pytest.raises(errors.PermissionDenied):
        own.access.check("admin", "team/")


def test_a_removed_person_loses_access_when_the_token_expires(api, endpoint, provider, monkeypatch):
    provider.set_person("leaver", groups=["developers"])
    tokens = provider.refresh(provider.log_in("leaver")["refresh_token"])
    provider.remove_person("leaver")
    assert provider.refresh(tokens["refresh_token"])["error"] == "invalid_grant"
    end = caller(endpoint, tokens["id_token"]).expire_time
    assert (end - datetime.now(UTC)).total_seconds() <= tokens["expires_in"]
    monkeypatch.setattr(
        api.under_test.edge.base.clock, "now_ms", lambda: int(end.timestamp() * 1000)
    )
    with pytest.raises(errors.Unauthenticated, match="expired"):
        caller(endpoint, tokens["id_token"])


def test_ref_log_audit_and_events_show_the_escaped_email_of_the_token_behind_each_push(
    api, client, endpoint, provider, run, work
):
    path, odd = "team/names", '<i>Zoë")\n\x1b[2J\u202e' + "x" * 500
    escaped = r'<i>Zoë")\n\x1b[2J\u202e'.ljust(97, "x") + "..."
    for claims in ({"email": "zoe@example.com"}, {}, {"email": odd}):
        token = id_token(provider, "8f14", **claims)
        work.commit(f"with {len(str(claims))}")
        work.git("push", api.under_test.url(path, token), "main")
    expected = [("sso:8f14", label) for label in ("zoe@example.com", "", escaped)]

    found = caller(endpoint, token)
    assert (found.actor, found.label) == expected[-1]
    logged = json.loads(run("ref", "log", path, "-o", "json").stdout)
    assert [(each["actor"], each["actor_label"]) for each in reversed(logged)] == expected
    records = json.loads(run("audit", "--path", path, "-o", "json").stdout)["records"]
    assert [(each["user"], each["user_label"]) for each in records if each["refs"]] == expected
    with contextlib.closing(client.events.watch(path, from_beginning=True, timeout_s=60)) as events:
        pushes = ((each.actor, each.actor_label) for each in events if each.ref_changes)
        assert [next(pushes) for _ in expected] == expected
    for command in (("ref", "log", path), ("audit", "--path", path)):
        assert 'sso:8f14 ("zoe@example.com")' in run(*command).stdout

    page = Browser(api.under_test.address).sign_in(token).get(f"/{path}.git/ref-log").text
    assert "zoe@example.com" in page
    assert page.count("&lt;i&gt;Zoë") == 2  # the header, and the last push
    reads = json.loads(run("audit", "--path", path, "--kind", "read", "-o", "json").stdout)
    assert escaped in {each["user_label"] for each in reads["records"]}
    assert Lfs(api.under_test.address, path, token).lock("art.psd").status == 201
    (changes,) = client.audit.pages(path, kinds=["change"])
    assert (changes.records[-1].detail, changes.records[-1].user_label) == ("art.psd", escaped)


def test_only_an_issuer_with_a_client_id_is_offered_as_a_login_provider(api, client, endpoint):
    with serving_provider() as other:

        def offered(**settings):
            client.access.add_oidc_issuer(other.name, other.url, replace=True, **settings)
            return [each for each in published(api)["providers"] if each["name"] == other.name]

        assert offered(audience="app", name_claim="actor") == []
        for mistake, message in (
            ({"client_id": "another"}, "audience is 'app'"),
            ({"client_id": "app", "scopes": "openid,email"}, "separated by spaces"),
            ({"scopes": "openid"}, "need a client id"),
            ({"name_claim": "x" * 256}, "at most 255"),
        ):
            with pytest.raises(errors.InvalidArgument, match=message):
                offered(**mistake)
        settings = {"client_id": "app", "scopes": "openid groups"}
        assert offered(**settings) == [{"name": other.name, "url": other.url, **settings}]
        assert offered() == offered(**settings)
        assert offered(client_id="") == []
        client.access.remove_issuer(other.name)
    assert published(api)["api_address"] == endpoint


def test_a_user_sees_its_groups_and_a_minted_token_does_not(api, endpoint, run):
    user = add_user(api, "read", "team/")
    assert run("user", "group", "add", "staff", user.user).exit_code == 0
    found = caller(endpoint, user.token)
    assert (found.actor, found.label, found.groups) == (user.user, "", ("@staff",))
    assert caller(endpoint, mint(api, "team/", token=user.token)).groups == ()


def test_a_token_of_another_application_is_refused(client, endpoint):
    own = [{}, {"aud": ["app"]}, {"azp": "app"}, {"aud": ["app", "account"], "azp": "app"}]
    foreign = [{"aud": ["app", "account"]}, {"aud": ["app", "account"], "azp": "wiki"}]
    foreign += [{"azp": "wiki"}, {"azp": None}, {"azp": ["app"]}, {"appid": "wiki"}]
    foreign += [{"client_id": "wiki"}, {"azp": "app", "client_id": "wiki"}]
    with serving_provider() as other:
        tokens = [other.token({"sub": "ann", "aud": "app"} | claims) for claims in own + foreign]
        client.access.add_oidc_issuer(other.name, other.url, audience="app")
        client.access.bind(other.name, "ann", claims={"sub": "ann"}, repositories=["team/"])
        assert all(caller(endpoint, token) for token in tokens)  # a CI issuer has no client id
        client.access.add_oidc_issuer(other.name, other.url, client_id="app", replace=True)
        assert all(caller(endpoint, token) for token in tokens[: len(own)])
        for token in tokens[len(own) :]:
            with pytest.raises(errors.Unauthenticated, match=r"'(azp|appid|client_id)'"):
                caller(endpoint, token)
        client.access.remove_issuer(other.name)
