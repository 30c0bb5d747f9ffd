"""What `may` allows, without the checks that the guard makes before it."""

from unittest import mock

import pytest
from support.directories import add_cache, cut_off, without_state

from quorepo.rpc.edge.access import grants
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.request.rights import ANONYMOUS, ANYONE, Identity, Limit, Resource
from quorepo.storage.errors import DamagedState

APP = "team/app"
ELSEWHERE = (Limit(frozenset({"read"}), frozenset({"other/"})),)


@pytest.fixture
def may(new_node):
    return new_node.edge.access.guard.may


async def test_stale_node_ignores_public_grants_for_anonymous_and_users_file_callers(node, may):
    app, user = node.create(APP), node.user()
    monitor = Identity("monitor", "read", account="monitor")
    node.grant(ANYONE, "write", app)

    with cut_off(node):
        assert may(monitor, "write", app)
    with cut_off(node, is_stale=True):
        assert may(monitor, "read", app)
        assert not may(monitor, "write", app)
        assert not may(ANONYMOUS, "read", app)
        assert may(user, "read", app)  # its login fails instead, and names another node


async def test_users_file_user_has_only_its_file_role_on_a_node_without_state(may):
    with without_state():
        assert not may(Identity("monitor", "read"), "write", Resource(APP))


async def test_a_grant_on_a_repository_gives_no_right_to_create_at_its_path(node, may):
    app = node.create(APP)

    assert not may(node.user("admin", app), "create", app)


async def test_unfinished_restore_is_visible_only_to_admins(node, may):
    path = f"team/.restoring-{'0' * 12}-{'1' * 12}"
    writer, admin = node.user("write", "team/"), node.user("admin", "team/")
    assert may(writer, "create", Resource(path))

    copy = node.create(path)
    assert not may(writer, "read", copy)
    assert may(admin, "read", copy)
    assert may(writer, "create", copy)  # that right is about the path


async def test_token_outside_its_scope_can_only_read_public_repositories(node, may):
    node.grant(ANYONE, "read", "/")
    add_cache(node, "cache/")
    app, token = node.create(APP), Identity("job", limits=ELSEWHERE, is_replicated=True)

    assert may(token, "read", app)
    assert not may(token, "write", app)
    assert not may(token, "read", Resource("team/"))
    assert not may(token, "read", Resource("cache/app"))


async def test_single_repository_credential_cannot_read_other_public_repositories(node, may):
    node.grant(ANYONE, "read", "/")
    app = node.create(APP)

    assert not may(PreviewReader(mock.Mock(repository_id="preview"), "callback").now(), "read", app)
    assert not may(Identity("job", "read", limits=ELSEWHERE, by_forge=True), "read", app)


async def test_if_folder_seals_are_corrupt_users_file_non_admins_may_read_only_the_root(node, may):
    writer, user = Identity("ci", "write", meets_seals=True), node.user("read")

    with mock.patch.object(grants, "is_sealed", side_effect=DamagedState("a wrong row")):
        assert may(writer, "read", Resource("/"))
        assert may(Identity("admin"), "read", Resource(APP))
        for identity, action, path in [
            (writer, "read", APP),
            (writer, "write", "/"),
            (user, "read", "/"),
        ]:
            with pytest.raises(DamagedState):
                may(identity, action, Resource(path))
