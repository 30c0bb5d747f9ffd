"""Credentials become identities, and nothing else does."""

import base64

import pytest
from support.edge import edge_config, running_edge

from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.storage.errors import Unauthenticated


@pytest.fixture(scope="module")
def log_in(tmp_path_factory):
    with running_edge(edge_config(tmp_path_factory.mktemp("logins") / "data")) as server:
        server.edge.base.users_file.users = FileUsers(
            {
                "alice": "token-of-alice",
                "bob": "token-of-bob",
                "eve": "token-of-eve\n",
                "unset": "\n",
            }
        )
        yield lambda header: server.do(server.edge.access.logins.by_header(header))


def basic(text: str) -> str:
    return "Basic " + base64.b64encode(text.encode()).decode()


@pytest.mark.parametrize(
    ("header", "user"),
    [
        (basic("alice:token-of-alice"), "alice"),
        (basic("x-access-token:token-of-bob"), "bob"),
        (basic(":token-of-bob"), "bob"),
        (basic("token-of-bob:"), "bob"),
        (basic("token-of-bob:x-oauth-basic"), "bob"),
        (basic("git:token-of-bob\n"), "bob"),
        (basic("git:token-of-bob\r\n"), "bob"),
        (basic("token-of-bob\n:"), "bob"),
        (basic("git:token-of-eve\n"), "eve"),
        ("Bearer token-of-eve", "eve"),
        ("Basic " + base64.b64encode(b"j\xfcrgen:token-of-bob").decode(), "bob"),
        ("token token-of-bob", "bob"),
        ("Bearer token-of-alice", "alice"),
        ("bearer  token-of-alice ", "alice"),
    ],
)
def test_valid_token_authenticates_its_user(log_in, header: str, user: str) -> None:
    assert log_in(header).user == user


@pytest.mark.parametrize(
    "header",
    [
        None,
        "",
        "Basic",
        "Basic !!!",
        "Basic " + base64.b64encode(b"\xff\xfe").decode(),
        basic("token-of-alice"),
        basic("alice:"),
        basic("alice:\n"),
        basic("alice:token-of-alice2"),
        "Bearer",
        "Bearer token",
        "Bearer tok\udc80en",
        "Negotiate abc",
        "Bearer " + "x" * 29_000,
    ],
)
def test_invalid_authorization_header_is_refused_without_echoing_the_token(
    log_in, header: str | None
) -> None:
    with pytest.raises(Unauthenticated) as caught:
        log_in(header)
    assert "token-of" not in str(caught.value)
