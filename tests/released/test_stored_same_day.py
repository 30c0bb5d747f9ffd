"""What a release stored for a short time holds after an upgrade on the same day."""

import pytest
from support.git import refs_of

from released import stored
from released.comparison import changed
from released.fixture import FixtureDemo
from released.raw_calls import call

pytestmark = pytest.mark.system


def test_retries_get_their_results_and_a_join_token_stays_open(writer, tmp_path):
    site = FixtureDemo(tmp_path, writer.version, same_day=True)
    del site.nodes["n3"]  # a majority is enough
    with site:
        with site.client("n2") as client:
            assert stored.ask(client) == site.manifest["results"]
        assert refs_of(site.url("n1", stored.ASKED)) == site.manifest["refs"][stored.ASKED]

        [tokens] = call(site.nodes["n1"].grpc, site.token, "ClusterService/ListJoinTokens", {})
        assert len(site.manifest["join_tokens"]["tokens"]) == 1
        assert changed(site.manifest["join_tokens"], tokens) == []
