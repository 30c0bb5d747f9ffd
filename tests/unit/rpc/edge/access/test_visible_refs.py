"""Whose view of a repository lacks `git.hidden_refs`."""

from unittest import mock

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.access.visible_refs import VisibleRefs


async def test_only_a_global_admin_lists_hidden_refs(node):
    access, git = node.edge.access, GitSection(hidden_refs=("refs/internal",))
    visible = VisibleRefs(access.fork_walks, access.guard, git)
    view = mock.Mock()
    view.refs_view.return_value = "all refs"
    view.git_view.return_value = "without the hidden"

    assert visible.shown_to(node.user("admin"), view).refs_view() == "all refs"
    assert visible.shown_to(node.user("admin", "team/"), view).refs_view() == "without the hidden"


async def test_visible_refs_count_as_cached_only_if_listing_them_reads_nothing(node):
    """The API lists cached refs in the event loop."""
    access, git = node.edge.access, GitSection(hidden_refs=("refs/internal",))
    visible, reader = VisibleRefs(access.fork_walks, access.guard, git), node.user("read")

    for is_cached in (False, True):
        view = mock.Mock(has_cached_refs=True, has_cached_git_view=is_cached)
        assert visible.shown_to(reader, view).has_cached_refs == is_cached
