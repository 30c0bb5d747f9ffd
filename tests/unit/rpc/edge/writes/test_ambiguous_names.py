"""Which new refs would share a name with a protected ref. Names here leave out `refs/`."""

import pytest
from support.ref_rules import rule, token_limit

from quorepo.rpc.edge.writes.ambiguous_names import ambiguous, rivals


def full(name):
    return name.encode() if name == "HEAD" else f"refs/{name}".encode()


def short(name):
    return name.decode().removeprefix("refs/")


def refused(names, rules, existing=(), coming_head=""):
    """Maps each refused name to its rival. The default branch is `main`, and does not exist."""
    refs = set(map(full, existing))
    found = ambiguous(
        map(full, names), refs.__contains__, full("heads/main"), rules, full(coming_head)
    )
    return {short(name): short(rival) for name, rival, _rule in found}


def kept(pattern):
    return rule(pattern, no_delete=True)


def with_files(pattern, **more):
    return rule(pattern, protected_files=("/ci/",), **more)


def test_ambiguous_names_of_a_branch_follow_gits_ref_lookup_rules():
    by_name = ["x", "tags/x", "remotes/x", "remotes/x/HEAD"]
    by_longer_names = [
        place.format(name)
        for name in ("heads/x", "refs/heads/x")
        for place in ("tags/{}", "heads/{}", "remotes/{}", "remotes/{}/HEAD")
    ]

    found = [short(rival) for rival, _ in rivals(full("heads/x"))]
    assert sorted(found) == sorted([*by_name, *by_longer_names, "refs/heads/x"])


@pytest.mark.parametrize(
    ("name", "rival"),
    [
        ("tags/x", "heads/x"),
        ("remotes/x/HEAD", "heads/x"),
        ("tags/origin/x", "heads/x"),
        ("tags/main", "heads/main"),
        ("tags/origin", "HEAD"),
        ("heads/HEAD", "HEAD"),
    ],
)
def test_new_ref_may_not_shadow_a_protected_ref(name, rival):
    assert refused([name], [kept("heads/[xm]*")], ["heads/x"]) == {name: rival}
    assert refused([name], [kept("heads/other")], ["heads/x"]) == {}


def test_only_a_tag_can_shadow_a_remote_tracking_branch_in_a_clone():
    assert refused(["heads/origin/x", "remotes/origin/x"], [kept("heads/x")], ["heads/x"]) == {}


def test_tag_ending_in_head_does_not_shadow_its_parent_name():
    assert refused(["tags/x/HEAD"], [kept("*")], ["tags/x"]) == {}


def test_rule_on_main_does_not_stop_a_tag_from_sharing_the_name_of_another_branch():
    assert refused(["tags/x"], [kept("main")], ["heads/x"]) == {}


def test_protected_ref_cannot_be_created_if_its_name_is_ambiguous():
    assert refused(["tags/v1"], [kept("tags/*")], ["heads/v1"]) == {"tags/v1": "heads/v1"}


@pytest.mark.parametrize(
    ("name", "pattern", "expected"),
    [
        ("tags/x", "heads/x", {"tags/x": "heads/x"}),
        ("tags/heads/x", "heads/*", {"tags/heads/x": "heads/x"}),
        ("tags/refs/heads/x", "heads/x*", {"tags/refs/heads/x": "heads/x"}),
        ("tags/x", "heads/*", {}),
        ("tags/x", "heads/x*", {}),
        ("tags/x", "x", {}),
        ("tags/x", "*", {}),
    ],
)
def test_tag_shadowing_a_nonexistent_branch_is_refused_only_if_rule_or_tag_names_it_fully(
    name, pattern, expected
):
    assert refused([name], [kept(pattern)]) == expected


def test_token_limited_to_tags_cannot_shadow_a_branch():
    found = refused(["tags/x", "tags/y"], [token_limit("tags/*")], ["heads/x"])
    assert found == {"tags/x": "heads/x"}


@pytest.mark.parametrize("names", [["heads/x", "tags/x"], ["tags/x", "heads/x"]])
def test_of_two_new_ambiguous_refs_the_protected_one_wins_or_else_the_branch(names):
    assert refused(names, [kept("tags/*")]) == {"heads/x": "tags/x"}
    assert refused(names, [kept("*")]) == {"tags/x": "heads/x"}


def test_protected_files_rule_allows_a_tag_named_like_a_branch_if_it_covers_both():
    assert refused(["tags/x", "tags/heads/y"], [with_files("*")], ["heads/x"]) == {}

    for strict in with_files("heads/*"), with_files("*", no_delete=True):
        assert refused(["tags/x"], [strict], ["heads/x"]) == {"tags/x": "heads/x"}


def test_protected_files_rule_refuses_a_tag_named_like_the_default_branch():
    found = refused(["tags/main", "tags/x", "heads/x"], [with_files("*")], coming_head="heads/x")
    assert found == {"tags/main": "heads/main", "tags/x": "heads/x"}
