"""Chooses the tests that are likeliest to catch a mutant for their cost."""

import collections

_FILES_MAX = 4  # each pays for its own fixtures
_LEAST_COST_S = 0.05


def choose(mutant, reach, untried, *, catchers, budget_s):
    """Returns the tests to run next, those of one file together.

    `catchers` have caught other mutants of the same function.
    """

    def promise(test):
        boost = 5 if test in catchers else 1
        return boost * _aim(mutant, test, reach) / (reach.tests[test]["cpu_s"] + _LEAST_COST_S)

    by_file = collections.defaultdict(list)
    for test in sorted(untried, key=promise, reverse=True):
        file = file_of(test)
        if budget_s > 0 and (file in by_file or len(by_file) < _FILES_MAX):
            by_file[file].append(test)
            budget_s -= reach.tests[test]["cpu_s"]
    return [test for tests in by_file.values() for test in tests]


def _aim(mutant, test, reach):
    """A test is about a function if it takes the branches there that few other tests take."""
    return sum(
        (1 if name.startswith(f"{mutant.function}: ") else 0.1) / len(reach.by_mutant[file, name])
        for file, name in reach.tests[test]["reached"]
        if file == mutant.file
    )


def file_of(test):
    return test.partition("::")[0]
