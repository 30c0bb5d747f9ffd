"""The cookies of the web pages, while a node lags, has no majority or has no key."""

import pytest
from support.directories import cut_off, without_state
from support.edge import TOKEN

from quorepo.rpc.edge.access.cookies import SessionEnd
from quorepo.rpc.edge.request.rights import ANONYMOUS
from quorepo.storage.errors import Unauthenticated, Unavailable


@pytest.fixture
def cookies(new_node):
    return new_node.edge.access.cookies


@pytest.fixture
async def admin(new_node):
    return await new_node.edge.access.logins.by_header(f"Bearer {TOKEN}")


async def test_signing_key_rotation_on_another_node_invalidates_cookies_at_once(
    node, cookies, admin
):
    sent = await cookies.sealed(admin)
    assert await cookies.holder(sent) == admin
    assert node.core.read_indexes == 0

    with node.elsewhere():
        node.change_access(set_signing_key={"key": b"k" * 32, "replace": True})
    with node.overdue():
        assert await cookies.holder(sent) == ANONYMOUS


async def test_request_without_a_session_cookie_needs_no_read_index(node, cookies):
    with node.overdue():
        assert await cookies.holder({"another-site": "value"}) == ANONYMOUS
        assert await cookies.end_of({"another-site": "value"}) is None
    assert node.core.read_indexes == 0


async def test_ticket_authenticates_its_user_but_a_cookie_does_not_pass_for_one(
    node, cookies, admin
):
    assert await cookies.authenticate_ticket(await cookies.ticket(admin)) == admin

    [cookie] = (await cookies.sealed(admin)).values()
    with pytest.raises(Unauthenticated):
        await cookies.authenticate_ticket(cookie)


async def test_only_this_clusters_cookie_counts_as_an_ended_session(node, cookies, admin):
    sent = await cookies.sealed(admin)
    await cookies.sign_out(sent)

    assert await cookies.holder(sent) == ANONYMOUS
    assert await cookies.end_of(sent) == SessionEnd.EXPIRED
    assert await cookies.end_of({"quorepo-of-another-cluster": "value"}) is None


async def test_sign_in_fails_while_the_cluster_has_no_signing_key(node, cookies, admin):
    node.core.has_leader = False

    with pytest.raises(Unavailable):
        await cookies.sealed(admin)
    with pytest.raises(Unauthenticated):
        await cookies.authenticate_ticket("anything")
    assert await cookies.names() == []


async def test_users_file_sign_in_works_without_a_majority_or_state(new_node, cookies, admin):
    with cut_off(new_node), without_state():
        assert await cookies.holder(await cookies.sealed(admin)) == admin


async def test_sign_in_without_a_majority_proposes_no_new_signing_key(node, cookies, admin):
    with cut_off(node):
        await cookies.sealed(admin)
    assert not node.core.commands
