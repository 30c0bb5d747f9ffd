"""Single sign-on through nginx, which ends TLS and sends each request to the next node."""

import contextlib

import pytest
from support.demo import Demo
from support.git import WorkTree
from support.nginx import running_nginx, shipped_server
from support.pages import Browser
from support.sso.provider import running_provider

from browser.visitor import Visitor


@pytest.fixture(scope="module")
def provider():
    with running_provider() as provider:
        provider.set_person("8f14", email="bo@example.com", groups=["developers"])
        yield provider


@pytest.fixture(scope="module")
def nodes(chromium, provider, tmp_path_factory):
    folder = tmp_path_factory.mktemp("balanced")
    on_loopback = "--set=callbacks.allow_http=true", "--set=callbacks.allow_private=true"
    with Demo(folder / "demo", *on_loopback) as demo:
        work = WorkTree(folder / "work")
        work.commit("Start", {"a.txt": "one\ntwo\n"})
        for path in ("team/app", "other/app"):
            work.git("push", demo.url("n1", path), "main")
        for command in (
            f"add sso --url {provider.url} --client-id {provider.client_id} --name-claim email",
            "bind sso team --claim groups=developers --repository team/",
        ):
            demo.cli("access", "issuer", *command.split())
        yield [node.http.removeprefix("http://") for node in demo.nodes.values()]


@pytest.fixture(scope="module")
def balancer(nodes, tmp_path_factory):
    """The balancer's URL. The header `X-Node` says which node has answered."""
    servers = "".join(f"server {address};" for address in nodes)
    server = f"upstream nodes {{ {servers} }}\nadd_header X-Node $upstream_addr;\n"
    with running_nginx(tmp_path_factory.mktemp("nginx"), server + shipped_server("nodes")) as nginx:
        yield f"https://{nginx.address}"


def test_id_token_signs_in_and_out_on_every_node_behind_a_balancer_with_tls(
    chromium, provider, nodes, balancer
):
    with contextlib.closing(Visitor(chromium, any_ca=True)) as visitor:
        tab = visitor.tab
        visitor.open(balancer, "/team/app.git/blob/main/a.txt?lines=2")
        visitor.sign_in(provider.log_in("8f14")["id_token"])
        assert tab.locator(".marked").inner_text().strip() == "2two"
        [cookie] = tab.context.cookies()
        assert (cookie["secure"], cookie["httpOnly"]) == (True, True)

        visitor.follow("app")
        assert f"{balancer}/team/app.git" in visitor.text()

        # These requests load no style sheet or icon, which would take the other nodes' turns.
        answers = [tab.request.get(tab.url) for _ in nodes * 2]
        assert {answer.headers["x-node"] for answer in answers} == set(nodes)
        assert all("bo@example.com" in answer.text() for answer in answers)
        assert tab.goto(f"{balancer}/other/app.git/").status == 404

        copies = [Browser(address) for address in nodes]
        for copy in copies:
            copy.cookies[cookie["name"]] = cookie["value"]
        assert [copy.get("/team/app.git/").status for copy in copies] == [200] * len(nodes)
        with tab.expect_navigation():
            tab.get_by_role("button", name="Sign out").click()
        assert (tab.url, tab.context.cookies()) == (f"{balancer}/", [])
        assert [copy.get("/team/app.git/").status for copy in copies] == [303] * len(nodes)
    assert not visitor.faults
