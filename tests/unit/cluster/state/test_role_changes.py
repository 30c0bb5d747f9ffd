"""The comparison of roles that forks, moves, undeletions and restores share."""

from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.role_changes import Gain, Place, gains

SOURCE = ("id", "team/", "/")


def gained(target, *grants):
    rows = [GrantRow(*grant.split()) for grant in grants]
    return gains(Place.of(SOURCE, rows), Place.of(target, rows))


def test_moving_out_of_a_restricted_folder_is_a_gain_that_the_target_did_not_grant():
    grants = "bob id read", "bob / write", "@all / read", "@all team/ none"
    assert gained(("other/", "/"), *grants) == [
        Gain("@all", "none", "read", "team/", "/", is_from_target=False),
        Gain("bob", "read", "write", "id", "/", is_from_target=False),
    ]


def test_no_grant_counts_as_none():
    assert gained(("pub/", "/"), "@anyone pub/ read") == [
        Gain("@anyone", "none", "read", "", "pub/", is_from_target=True)
    ]


def test_an_equal_or_lower_role_is_no_gain():
    grants = "ann id admin", "ann / read", "bob team/ read", "bob pub/ read", "eve pub/ none"
    assert gained(("pub/", "/"), *grants) == []


def test_a_restriction_that_moves_along_is_no_gain():
    assert gained(("id", "pub/", "/"), "@anyone id none", "@anyone pub/ read") == []
