"""Which repositories a caller finds in listings, and which deleted ones it may know of."""

import pytest
from support.bare_edge import STORAGE
from support.directories import add_cache

from quorepo.cluster.state.lookups import listings
from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.rpc.edge.access import visible_repositories
from quorepo.rpc.edge.request.rights import ANONYMOUS, ANYONE, Identity, Limit


@pytest.fixture
def visible(new_node):
    return new_node.edge.access.visible_repositories


def token(*actions, path="team/"):
    """Returns the identity of an issuer's token."""
    limit = Limit(frozenset(actions), frozenset({path}))
    return Identity("job", limits=(limit,), is_replicated=True)


async def deleted(node, resource, **options):
    node.delete(resource, **options)
    return await node.edge.replica.states.in_group(
        STORAGE, lambda connection: repository_in(connection, resource.repository_id)
    )


async def pages(visible, identity, limit=10, **options):
    found, after = [], ""
    while after or not found:
        rows, after = await visible.readable_page(identity, after, limit, "", **options)
        found.append([path.path for path, _ in rows])
    return found


async def test_undelete_needs_a_token_with_both_read_and_delete(node, visible):
    row = await deleted(node, node.create("team/app"))

    assert visible.may_undelete(token("read", "delete"), row)
    assert not visible.may_undelete(token("delete"), row)
    assert not visible.may_undelete(token("read"), row)


async def test_deleted_repository_counts_as_readable_only_within_the_tokens_path_scope(
    node, visible
):
    row = await deleted(node, node.create("team/app"))

    assert visible.could_read(token("read"), row)
    assert not visible.could_read(token("read", path="other/"), row)


async def test_deleted_repository_in_a_sealed_cache_folder_counts_as_readable_only_for_admins(
    node, visible
):
    add_cache(node, "cache/")
    app = node.create("cache/app")
    node.mirror(app, inherits=True, is_sealed=True)
    row = await deleted(node, app)

    assert visible.could_read(node.user("admin"), row)
    assert not visible.could_read(node.user("read"), row)


async def test_listing_has_the_repositories_in_the_tokens_scope_and_public_ones(node, visible):
    for path in ("open/app", "team/app", "team/app2", "team/app/part", "zoo/app"):
        node.create(path)
    node.grant(ANYONE, "read", "open/")
    node.grant(ANYONE, "read", node.create("zoo/public"))

    assert await pages(visible, token("read", path="team/app")) == [
        ["open/app", "team/app", "zoo/public"]
    ]
    assert await pages(visible, token("read", path="zoo/")) == [
        ["open/app", "zoo/app", "zoo/public"]
    ]


async def test_without_access_settings_only_users_file_users_see_repositories(new_node, visible):
    app, monitor = new_node.create("team/app"), Identity("monitor", "read")

    assert visible.may_read(monitor, app.repository_id)
    assert await pages(visible, monitor) == [[app.path]]
    assert await pages(visible, ANONYMOUS) == [[]]


async def test_listing_has_only_repositories_that_match_the_filter(node, visible):
    for path in ("team/app", "team/lib"):
        node.create(path)

    for options in ({"containing": "app"}, {"is_chosen": lambda path, row: "app" in path}):
        assert await pages(visible, Identity("admin"), **options) == [["team/app"]]


async def test_listing_page_cut_short_by_the_scan_limit_ends_at_a_repository_the_caller_can_read(
    node, visible, monkeypatch
):
    monkeypatch.setattr(listings, "_FOUND_MAX", 1)
    monkeypatch.setattr(visible_repositories, "_BATCHES_MAX", 2)
    reader = node.user("read", "team/")
    for name in "abcd":
        repository = node.create(f"team/{name}")
        if name == "b":
            node.grant(reader.user, "none", repository)

    assert await pages(visible, reader) == [["team/a", "team/c"], ["team/d"]]


async def test_deleted_repositories_are_listed_across_batches_and_pages(node, visible, monkeypatch):
    monkeypatch.setattr(listings, "_FOUND_MAX", 1)
    rows = [await deleted(node, node.create(f"team/{name}")) for name in "abc"]
    rows.sort(key=lambda row: row.repository_id)

    first, after = await visible.undeletable_page(Identity("admin"), "", 2, "")
    assert first == rows[:2]
    assert await visible.undeletable_page(Identity("admin"), after, 2, "") == (rows[2:], "")


async def test_users_file_user_lists_deleted_repositories_that_it_may_undelete(node, visible):
    app = node.create("team/app")
    name = node.user("admin", app).user
    row = await deleted(node, app, frees_path=False)  # so the grant has not ended yet

    caller = Identity(name, "read", account=name)
    assert await visible.undeletable_page(caller, "", 10, "") == ([row], "")
