"""Page tokens that a client has changed."""

import pytest

from quorepo.rpc.edge.grpc.services.common.conversions import PageKey
from quorepo.rpc.edge.grpc.services.common.read_messages import decoded_page
from quorepo.storage.errors import InvalidArgument


@pytest.mark.parametrize("content", [b"[]", b"[" * 100_000], ids=["list", "nested"])
def test_page_token_with_unexpected_json_is_an_invalid_argument(content):
    key = PageKey("query")
    with pytest.raises(InvalidArgument):
        decoded_page(key, key.token(content), numbers=["skip"])
