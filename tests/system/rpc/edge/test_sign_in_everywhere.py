"""The link of the demo signs in on every node, also once the majority is gone."""

import re

import pytest
from support.pages import Browser
from support.waiting import eventually

pytestmark = pytest.mark.system


def test_sign_in_link_printed_by_the_demo_starts_a_browser_session_valid_on_every_node(
    reused_cluster,
):
    demo = reused_cluster
    link = eventually(lambda: re.search(r"http://(\S+)(/-/sign-in\S+)", demo.output()))
    assert demo.token not in link[0]
    browser = Browser(link[1])
    assert browser.get(link[2]).headers["Location"] == "/"
    for node in demo.nodes.values():
        browser.address = node.http.removeprefix("http://")
        assert "Sign out" in browser.get("/").text

    leaving, copy = Browser(link[1]).sign_in(demo.token), Browser(link[1])
    copy.cookies.update(leaving.cookies)
    leaving.post("/-/sign-out")
    for node in demo.nodes.values():
        copy.address = node.http.removeprefix("http://")
        assert "Sign out" not in copy.get("/").text

    demo.kill("n1")
    demo.kill("n2")
    eventually(lambda: "out of date" in browser.get("/").text, what="n3 misses the majority")
    assert "Sign out" in browser.get("/").text
    assert "Sign out" in Browser(browser.address).sign_in(demo.token).get("/").text
