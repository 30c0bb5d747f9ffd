"""`make mutate` makes the mutants that it says, and its scope still names existing code."""

import ast

import pytest
from mutation.mutants import HOOK, rewrite
from mutation.records import Reach
from mutation.switch import ROOT, SCOPE

SOURCE = """
def may_delete(age, holds, checked):
    check_holds(checked)
    if age > 7 and not holds:
        return True
    return False

def check_holds(checked):
    checked.append(True)
"""


def behaviour(name=None):
    """Returns the answers for an old, a young and a held file, and whether the check has run."""
    tree, mutants = rewrite("example.py", SOURCE)
    fixed = {one.place: one.value for one in mutants if one.name == f"may_delete: {name}"}
    module = {HOOK: lambda place, value: fixed.get(place, value)}
    exec(compile(tree, "example.py", "exec"), module)

    checked = []
    answers = [module["may_delete"](*case, checked) for case in [(8, []), (1, []), (8, ["base"])]]
    return answers, bool(checked)


def test_each_mutant_removes_one_check():
    _, mutants = rewrite("example.py", SOURCE)
    names = [one.name.removeprefix("may_delete: ") for one in mutants]

    assert behaviour() == ([True, False, False], True)
    assert {name: behaviour(name) for name in names} == {
        "check_holds(checked) -> False": ([True, False, False], False),
        "age > 7 and (not holds) -> False": ([False, False, False], True),
        "age > 7 -> True": ([True, True, False], True),
        "not holds -> True": ([True, False, True], True),
    }


def test_cached_kill_of_a_mutant_is_reused_only_while_the_test_that_killed_it_is_unchanged():
    reach = Reach([])
    reach.tests["test_a"] = {"digest": "new"}

    assert reach.still_catches({"caught_by": "test_a", "digest": "new"})
    assert not reach.still_catches({"caught_by": "test_a", "digest": "old"})
    assert not reach.still_catches({"caught_by": "test_deleted", "digest": "new"})
    assert not reach.still_catches({"caught_by": None, "digest": None})


@pytest.mark.parametrize("pattern", SCOPE["code"])
def test_every_file_and_function_in_the_mutation_scope_exists(pattern):
    files, _, functions = pattern.partition("::")
    paths = list(ROOT.glob(files))
    assert paths

    if functions:
        nodes = ast.walk(ast.parse(paths[0].read_text(encoding="utf-8")))
        assert set(functions.split(",")) <= {getattr(node, "name", None) for node in nodes}


def test_every_test_in_the_mutation_scope_exists():
    assert [one for one in SCOPE["tests"] if not any((ROOT / "tests").glob(one))] == []
