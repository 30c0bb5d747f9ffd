"""What the go command is told of a package in a repository."""

import re

import pytest
from support.raw_http import request


def asked(server, path, *, authorized=True, **headers):
    answer = request(server, "GET", f"{path}?go-get=1", headers=headers, authorized=authorized)
    assert answer.status == 200
    return re.search(r'<meta name="go-import" content="([^"]*)">', answer.body.decode())[1]


@pytest.fixture
def library(server, work):
    work.commit("first")
    work.git("push", "-q", "--force", server.url("go/group/lib"), "main")
    return "go/group/lib"


def test_package_resolves_to_the_repository_with_the_longest_matching_path(server, library):
    root = f"{server.address}/{library}"
    for path in (f"/{library}", f"/{library}.git", f"/{library}/sub/package"):
        assert asked(server, path) == f"{root} git http://{root}.git"


def test_anonymous_query_does_not_reveal_whether_a_repository_exists(server, library):
    for path in (f"/{library}/sub", "/go/group/nothing"):
        root = f"{server.address}/go/group"
        assert asked(server, path, authorized=False) == f"{root} git http://{root}.git"


def test_import_url_is_https_behind_a_tls_terminating_proxy(server, library):
    told = asked(server, f"/{library}", **{"X-Forwarded-Proto": "https", "Host": "git.example.com"})
    assert told == f"git.example.com/{library} git https://git.example.com/{library}.git"


def test_path_is_html_escaped_in_the_page(server):
    told = asked(server, "/%22%3E%3Cscript%3E/x")
    assert "<" not in told
    assert "&quot;&gt;&lt;script&gt;" in told
