"""Who sees what on the cluster page, and what its visitors cost. tests/browser breaks a cluster."""

import asyncio

import pytest
from support.access import add_user, create, grant, revoke
from support.edge import TOKEN
from support.pages import Browser

from quorepo.rpc.features.web.cluster_picture import prose_and_commands

PAGE = "/-/cluster"


def signed_in(api, token):
    return Browser(api.under_test.address).sign_in(token)


def test_the_page_needs_a_sign_in_even_where_all_is_public(api):
    grant(api, "@anyone", "read", "/")
    try:
        answer = Browser(api.under_test.address).get(PAGE)
    finally:
        revoke(api, "@anyone", "/")
    assert answer.status in (303, 401)
    assert "Served now" not in answer.text


def test_the_admin_of_a_folder_may_not_see_the_page(api, team):
    browser = signed_in(api, add_user(api, "admin", f"{team}/").token)
    assert browser.get(PAGE).status == 403
    create(api, f"{team}/app")
    for target in ("/", f"/{team}/app.git/", PAGE):
        assert ">Cluster</a>" not in browser.get(target).text
        assert ">Cluster</a>" in signed_in(api, TOKEN).get(target).text


@pytest.mark.parametrize("role", ["read", "write", "admin"])
def test_only_an_admin_sees_the_running_requests(api, role):
    text = signed_in(api, add_user(api, role).token).get(PAGE).text
    assert "Served now" in text
    assert ("Running requests" in text) == (role == "admin")


def test_the_page_refreshes_itself_until_it_is_paused(api):
    browser = signed_in(api, TOKEN)
    assert browser.get(PAGE).headers["Refresh"] == "5"
    [paused] = [link for link in browser.get(PAGE).links() if "paused" in link]
    assert "Refresh" not in browser.get(paused).headers


def test_repeated_page_loads_share_one_query_for_the_running_requests_of_all_nodes(
    api, monkeypatch
):
    edge, asked = api.under_test.edge, []
    browser = signed_in(api, add_user(api, "admin").token)
    api.under_test.do(edge.health.health_watch.check())
    of_cluster = edge.health.activity.of_cluster

    async def counted(authorization):
        asked.append(authorization)
        return await of_cluster(authorization)

    monkeypatch.setattr("quorepo.rpc.features.web.cluster_page._ACTIVITY_KEPT_S", 3600)
    monkeypatch.setattr(edge.health.activity, "of_cluster", counted)
    # Would never answer.
    monkeypatch.setattr(edge.health.cluster_status, "take", asyncio.Event().wait)
    assert [browser.get(PAGE).status for _ in range(5)] == [200] * 5
    assert len(asked) == 1


@pytest.mark.parametrize(
    ("step", "commands"),
    [
        ("on another node: quorepo node replace n2", ["quorepo node replace n2"]),
        ("quorepo status -W shows how far; if not: quorepo cluster verify names them",
         ["quorepo status -W", "quorepo cluster verify"]),
        ("quorepo --endpoint h:7421 node add n4 --wait 60. Or quorepo doctor --config FILE on each",
         ["quorepo --endpoint h:7421 node add n4 --wait 60", "quorepo doctor --config FILE"]),
        ("install the newer quorepo on all nodes", []),
    ],
)  # fmt: skip
def test_advice_text_is_split_into_prose_and_commands(step, commands):
    pieces = prose_and_commands(step)
    assert (pieces[1::2], "".join(pieces)) == (commands, step)
