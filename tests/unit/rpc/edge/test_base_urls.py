"""Links have the address that the client used."""

import pytest
from aiohttp.test_utils import make_mocked_request

from quorepo.rpc.edge.http.base_urls import base_url


@pytest.mark.parametrize(
    ("host", "port", "linked"),
    [
        ("git", "8443", "git:8443"),
        ("[::1]", "8443, 80", "[::1]:8443"),
        ("git:9", "8443", "git:9"),
        *(("git", port, "git") for port in ("443", "80", "", "0", "65536", "1@other")),
    ],
)
def test_link_uses_the_forwarded_port_of_the_proxy(host, port, linked):
    headers = {"Host": host, "X-Forwarded-Proto": "https", "X-Forwarded-Port": port}
    assert base_url(make_mocked_request("GET", "/", headers), "") == f"https://{linked}"
