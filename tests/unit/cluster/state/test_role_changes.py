"""The comparison of roles that forks, moves, undeletions and restores share."""

from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.role_changes import Gain, Place, gains

SOURCE = ("id", "team/", "/")


def gained(target, *grants):
    rows = [GrantRow(*grant.split()) for grant in grants]
    return gains(Place.of(SOURCE, rows), Place.of(target, rows))


def test_move_that_lifts_a_restriction_reports_the_gained_roles_as_coming_from_a_parent():
    grants = "bob id read", "bob / write", "@all / read", "@all team/ none"
    assert gained(("other/", "/"), *grants) == [
        Gain("@all", "none", "read", "team/", "/", is_from_target=False),
        Gain("bob", "read", "write", "id", "/", is_from_target=False),
    ]


def test_missing_grant_counts_as_role_none():
    assert gained(("pub/", "/"), "@anyone pub/ read") == [
        Gain("@anyone", "none", "read", "", "pub/", is_from_target=True)
    ]


def test_equal_or_lower_role_is_not_reported_as_an_escalation():
    grants = "ann id admin", "ann / read", "bob team/ read", "bob pub/ read", "eve pub/ none"
    assert gained(("pub/", "/"), *grants) == []


def test_restriction_on_the_repository_itself_prevents_escalation_by_a_move():
    assert gained(("id", "pub/", "/"), "@anyone id none", "@anyone pub/ read") == []
