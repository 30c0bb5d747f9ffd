"""What a release stored for a short time holds after an upgrade on the same day."""

import pytest
from support.git import refs_of
from support.pages import Browser

from released import stored
from released.comparison import changed
from released.fixture import FixtureDemo
from released.raw_calls import call

pytestmark = pytest.mark.system


def is_signed_in(site, session):
    browser = Browser(site.nodes["n2"].http.removeprefix("http://"))
    browser.cookies.update(site.manifest[session])
    return "Sign out" in browser.get("/").text


def test_retry_results_join_tokens_and_sessions_survive_the_upgrade(writer, tmp_path):
    site = FixtureDemo(tmp_path, writer.version, same_day=True)
    del site.nodes["n3"]  # a majority is enough
    with site:
        with site.client("n2") as client:
            assert stored.ask(client) == site.manifest["results"]
        assert refs_of(site.url("n1", stored.ASKED)) == site.manifest["refs"][stored.ASKED]

        [tokens] = call(site.nodes["n1"].grpc, site.token, "ClusterService/ListJoinTokens", {})
        assert len(site.manifest["join_tokens"]["tokens"]) == 1
        assert changed(site.manifest["join_tokens"], tokens) == []

        if writer.level >= 17:
            assert is_signed_in(site, "open_session")
            assert not is_signed_in(site, "ended_session")
