"""Each field of a rule has one definition, which the code that enforces rules agrees with."""

import dataclasses
import inspect
from typing import get_args

import pytest

from quorepo.rpc.cli.access import rule as command
from quorepo.rpc.client.synchronous.rules import Rules
from quorepo.rpc.edge.access.path_limits import Ban
from quorepo.rpc.edge.access.ref_rules import RefRule
from quorepo.rpc.edge.access.rule_fields import (
    OTHER_FIELDS,
    RESTRICTIONS,
    Trait,
    fields_with,
    keeps_default_branch,
    prohibited_loss,
    restricts_as_much,
    restricts_refs_equally,
)
from quorepo.v1 import options_pb2
from quorepo.v1.rule_pb2 import Rule, SetRuleRequest


def test_every_rule_proto_field_is_listed_as_a_restriction_or_a_non_restriction():
    assert {*RESTRICTIONS, *OTHER_FIELDS} == set(Rule.DESCRIPTOR.fields_by_name)


def test_new_rule_field_must_declare_a_feature_level_and_add_no_request_field():
    without_level = [
        field.number
        for field in Rule.DESCRIPTOR.fields
        if not field.GetOptions().Extensions[options_pb2.level]
    ]
    holders = [
        field.number
        for field in SetRuleRequest.DESCRIPTOR.fields
        if field.message_type is Rule.DESCRIPTOR
    ]

    # These were released up to 0.13.0, and neither list may grow.
    assert without_level == [*range(1, 9), 60, 61, *range(70, 76), 80, 81, 90, 91]
    assert holders == [2, 80, 90]


def test_ref_rule_has_a_field_for_each_ref_restriction():
    of_refs = set(fields_with(Trait.OF_REFS))
    assert of_refs == {field.name for field in dataclasses.fields(RefRule)} & set(RESTRICTIONS)
    assert of_refs >= set(fields_with(Trait.PROTECTS | Trait.CHECKS_ANCESTRY))
    assert of_refs >= set(fields_with(Trait.CHECKS_COMMITS))


def test_each_restriction_can_be_set_by_the_command_and_the_client():
    assert {*command._FLAGS, *command._NUMBERS, *command._LISTS} == set(RESTRICTIONS)
    assert fields_with(Trait.QUOTA) == command._QUOTA
    assert fields_with(Trait.BAN) == command._BANS == get_args(Ban)
    assert set(RESTRICTIONS) <= set(inspect.signature(Rules.set).parameters)


@pytest.mark.parametrize(
    ("strict", "lax"),
    [
        ({"no_force": True}, {}),
        ({"max_file_bytes": 1}, {"max_file_bytes": 2}),
        ({"pushers": ["a"]}, {}),
        ({"pushers": ["a"]}, {"pushers": ["a", "b"]}),
        ({"protected_files": ["x"], "file_editors": ["a"]}, {}),
        ({"protected_files": ["x", "!x/a", "y"]}, {"protected_files": ["x", "!x/a"]}),
        ({"protected_files": ["x"]}, {"protected_files": ["x"], "file_editors": ["a"]}),
    ],
)
def test_a_stricter_rule_restricts_as_much_as_a_laxer_one_but_not_the_reverse(strict, lax):
    strict, lax = Rule(**strict), Rule(**lax)

    assert restricts_as_much(strict, lax)
    assert not restricts_as_much(lax, strict)
    assert not restricts_refs_equally(strict, lax)


def test_rule_that_protects_different_files_does_not_count_as_equally_strict():
    assert not restricts_as_much(Rule(protected_files=["x"]), Rule(protected_files=["y"]))


@pytest.mark.parametrize("patterns", [["!x/a", "x", "!x/b"], ["x", "!x/a"]])
def test_rule_that_adds_or_reorders_exceptions_does_not_count_as_equally_strict(patterns):
    assert not restricts_as_much(
        Rule(protected_files=patterns), Rule(protected_files=["!x/a", "x"])
    )


@pytest.mark.parametrize(
    ("field", "ref", "old", "new", "expected"),
    [
        ("no_force", b"refs/tags/v1", "", "b", ""),
        ("no_force", b"refs/tags/v1", "a", "a", ""),
        ("no_force", b"refs/tags/v1", "a", "b", "moving a tag"),
        ("no_force", b"refs/heads/main", "a", "b", ""),
        ("no_force", b"refs/heads/main", "a", "", "deletion"),
        ("no_delete", b"refs/tags/v1", "a", "b", ""),
        ("no_delete", b"refs/tags/v1", "a", "", "deletion"),
        ("require_signatures", b"refs/tags/v1", "a", "", ""),
    ],
)
def test_only_a_deletion_or_a_moved_tag_is_prohibited_without_reading_objects(
    field, ref, old, new, expected
):
    assert prohibited_loss(Rule(**{field: True}), ref, old, new) == expected


@pytest.mark.parametrize(
    ("field", "has_old", "has_new", "expected"),
    [
        ("no_delete", True, False, True),
        ("no_delete", False, True, False),
        ("require_signatures", False, True, True),
        ("require_signatures", False, False, False),
    ],
)
def test_default_branch_is_kept_only_if_a_switch_loses_protection_or_shows_unchecked_commits(
    field, has_old, has_new, expected
):
    rule = Rule(**{field: True})
    assert keeps_default_branch(rule, has_old=has_old, has_new=has_new) == expected


def test_rules_that_name_the_same_users_in_another_order_are_equal():
    assert restricts_refs_equally(Rule(pushers=["a", "b"]), Rule(pushers=["b", "a"]))
