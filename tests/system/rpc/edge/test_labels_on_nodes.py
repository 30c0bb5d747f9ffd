"""Every node offers the provider for login, and has the label of a person's push."""

import pytest
import urllib3
from support.demo import Demo
from support.git import refs_of
from support.sso.provider import running_provider
from support.waiting import eventually

import quorepo
from quorepo.cluster.state.levels import LEVEL
from quorepo.rpc.common.tokens import LOGIN_PATH

pytestmark = pytest.mark.system


def test_every_node_publishes_the_sso_provider_and_shows_the_pushers_label(tmp_path, work):
    options = ("--set=callbacks.allow_http=true", "--set=callbacks.allow_private=true")
    with running_provider() as provider, Demo(tmp_path / "demo", *options) as demo:
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            eventually(lambda: client.cluster.status().level == LEVEL, what="the level is raised")
            access, rights = client.access, ("write", "create")
            access.add_oidc_issuer("sso", provider.url, client_id="quorepo", name_claim="name")
            access.bind("sso", "ada", claims={"sub": "7"}, repositories="/", operations=rights)
        provider.set_person("7", name="Ada")
        token = provider.log_in("7")["id_token"]
        work.commit("first")
        work.git("push", demo.url("n1", "app").replace(demo.token, token), "main")
        for name, node in demo.nodes.items():
            assert refs_of(demo.url(name, "app").replace(demo.token, token))
            with (
                quorepo.Client(node.grpc, token=demo.token) as client,
                urllib3.PoolManager() as pool,
            ):
                (entry,) = client.refs.log("app")
                published = pool.request("GET", node.http + LOGIN_PATH).json()
            assert (entry.actor, entry.actor_label) == ("sso:7", "Ada")
            assert published["git_url"] == node.http
            assert [each["url"] for each in published["providers"]] == [provider.url]
