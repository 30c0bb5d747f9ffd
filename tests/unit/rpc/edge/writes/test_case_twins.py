"""Which new names escape a rule on a file system that ignores case."""

import bisect
import itertools
import random
import re

import pytest

from quorepo.rpc.edge.access.ref_patterns import compile_patterns
from quorepo.rpc.edge.access.ref_rules import RefRule
from quorepo.rpc.edge.writes.case_twins import CaseCollisions, CaseVariantSearch, SearchTooLarge
from quorepo.storage.operations.portable_refs import unportable_warning


def branch(name):
    return b"refs/heads/" + name.encode("utf-8", "surrogateescape")


def rule(glob, **more):
    return RefRule("rule", compile_patterns(glob, with_tags=False), no_force=True, **more)


def first_among(existing, lookups=None):
    refs = sorted(map(branch, existing))

    def first_ref(prefix):
        if lookups is not None:
            lookups.append(prefix)
        following = refs[bisect.bisect_left(refs, prefix) :][:1]
        return next((one for one in following if one.startswith(prefix)), None)

    return first_ref


def rival(name, existing, protecting, *, hidden=(), lookups=None):
    first_ref = first_among(existing, lookups)
    twins = CaseCollisions(first_ref, [branch(name)], branch("main"), [protecting])
    found = twins.protected_collision(branch(name), lambda one: one not in map(branch, hidden))
    return found and found[0].removeprefix(branch("")).decode("utf-8", "surrogateescape")


@pytest.mark.parametrize(
    ("name", "existing"),
    [
        ("Main", "main"),
        ("main", "MAIN"),
        ("ma\u017fter", "master"),  # a long s
        ("\u212aey", "key"),  # the Kelvin sign
        ("ma\u200cin", "main"),
        ("cafe\u0301", "caf\u00e9"),
        ("CAF\u00c9", "cafe\u0301"),
        ("\u1112\u1161\u11ab", "\ud55c"),  # Hangul, decomposed
        ("\u039f\u03a3", "\u03bf\u03c2"),  # a final sigma
        ("strasse", "stra\u00dfe"),  # APFS folds one letter to several
        ("STRA\u1e9eE", "strasse"),
        ("fix", "\ufb01x"),
        ("master", "ma\u017fter"),
        ("A\u200cb", "a\u200cb"),
        ("A\udcff", "a\udcff"),
        ("MAIN/x", "main"),
        ("Team", "team/main"),
        ("Team/Main", "team/main"),
    ],
)
def test_case_variant_of_a_protected_ref_is_found(name, existing):
    protecting = rule("*")
    assert rival(name, [existing], protecting) is None, "this rule holds for both"

    only = RefRule("rule", re.compile(re.escape(branch(existing)) + rb"\Z"), no_force=True)
    assert rival(name, [existing, "other"], only) == existing
    assert rival(name, [existing], only, hidden=[existing]) is None


@pytest.mark.parametrize("name", ["Mai", "Mains", "Main-2", "x/Main", "main2", "Other"])
def test_names_that_are_not_case_variants_are_allowed(name):
    assert rival(name, ["main", "other"], rule("main")) is None


def test_ref_in_a_case_variant_of_a_protected_folder_is_detected():
    assert rival("Release/2", ["release/1"], rule("release/*")) == "release/2"
    assert rival("Release/2", ["release/1"], rule("release/1")) is None


def test_ref_limited_token_conflicts_with_a_case_variant_of_its_ref_but_not_of_its_folder():
    limit = rule("agent/*", is_inverted=True)
    assert rival("agent/1", ["Agent", "AGENT/2"], limit) is None
    assert rival("agent/2", ["Agent", "AGENT/2"], limit) == "AGENT/2"


def test_the_search_does_not_grow_with_the_number_of_refs():
    lookups = []
    assert (
        rival("task/x1", [f"task/{n}" for n in range(10_000)], rule("main"), lookups=lookups)
        is None
    )
    assert len(lookups) <= 4 * len("task/x1")


def test_a_long_new_name_needs_few_lookups():
    lookups = []
    assert rival("x" * 1000, ["main"], rule("*n"), lookups=lookups) is None
    assert len(lookups) < 20


def test_search_gives_up_on_too_many_case_variants():
    spellings = ["".join(one) for one in itertools.product(*zip("feature", "FEATURE", strict=True))]
    with pytest.raises(SearchTooLarge):
        rival("feature-1", spellings, rule("*n"))
    assert rival("feature-1", spellings, rule("main", pattern="main")) is None


def test_case_variant_search_matches_a_brute_force_comparison():
    chance = random.Random(1)
    letters = [*"aAsS-\u00df\u017f\u00e9\u00c9\ud55c\udcff", "e\u0301", "ss", "\u1112\u1161\u11ab"]

    def name():
        parts = (
            chance.choices(letters, k=chance.randint(1, 2)) for _ in range(chance.randint(1, 3))
        )
        return "/".join(map("".join, parts))

    for _ in range(300):
        new, *others = names = [name() for _ in range(12)]
        beside = CaseVariantSearch(first_among(names)).case_variants(branch(new))
        found = unportable_warning([branch(new)], beside)
        expected = unportable_warning([branch(new)], map(branch, others))
        assert ("differs" in found) == ("differs" in expected), names


def test_a_new_branch_among_many_needs_few_lookups():
    names = [f"agent/{agent}/task-{n}" for agent in range(32) for n in range(3000)]
    lookups = []
    search = CaseVariantSearch(first_among([*names, "agent/17/Task-2999"], lookups))
    assert [*search.case_variants(branch("agent/17/task-2999"))] == [branch("agent/17/Task-2999")]
    assert len(lookups) < 30
