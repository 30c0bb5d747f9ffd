"""`make mutate`: surveys the tests, tries each mutant, and lists those that no test catches."""

import argparse
import collections
import concurrent.futures
import inspect
import multiprocessing
import sys

import pytest

from mutation import records
from mutation.choice import choose, file_of
from mutation.switch import ROOT, SCOPE, Switch
from mutation.trial import run_tests

_SURVEY_WALL_S = 1800
_FIRST_ROUND_S = 1.0
# A mutant may make a test hang. These leave a sound test time on a busy machine.
_SLOWDOWN = 4
_SPARE_CPU_S = 10
_SPARE_WALL_S = 40

_run = None  # the forked processes inherit it, with its collected tests


class Run:
    """A plugin of pytest that takes the place of its loop over the tests."""

    def __init__(self, switch, options):
        self.switch = switch
        self.options = options
        self.items = {}
        self.files = sorted(
            {str(path.relative_to(ROOT)) for one in SCOPE["tests"] for path in _tests(one)}
        )
        self.reach = records.Reach(self.files)
        self.excuses = records.excuses()

        self.names = collections.defaultdict(set)
        for mutant in switch.mutants:
            self.names[mutant.file].add(mutant.name)
        self.wanted = [
            mutant
            for mutant in switch.mutants
            if not options.only
            or any(one in f"{mutant.file} {mutant.name}" for one in options.only)
        ]
        self.stale = [
            file
            for file in self.files
            if not records.is_current(records.load("reach", file), file, self.names)
        ]

    def unmatched(self):
        """Returns the arguments that select no mutant."""
        names = [f"{mutant.file} {mutant.name}" for mutant in self.wanted]
        return [one for one in self.options.only if not any(one in name for name in names)]

    def files_to_collect(self):
        if self.stale:  # an edited test may open any mutant again
            return self.files

        reaching = (self.reach.by_mutant[mutant.file, mutant.name] for mutant in self._open())
        return sorted({file_of(test) for tests in reaching for test in tests})

    def pytest_runtestloop(self, session):
        if session.testsfailed:
            return None  # pytest reports the errors of the collection
        self.items = {item.nodeid: item for item in session.items}

        self._in_parallel(_survey, self.stale)
        self.reach = records.Reach(self.files)
        sources = collections.Counter(mutant.file for mutant in self._open())
        self._in_parallel(_try_all, [source for source, _ in sources.most_common()])
        return True

    def _in_parallel(self, work, files):
        context = multiprocessing.get_context("fork")
        with concurrent.futures.ProcessPoolExecutor(self.options.processes, context) as pool:
            for done in concurrent.futures.as_completed(pool.submit(work, one) for one in files):
                print(done.result(), flush=True)

    def survey(self, file):
        """Runs a file's tests without a mutant, and records what each could catch."""
        items = [item for test, item in self.items.items() if file_of(test) == file]
        tests, failed = {}, []
        while left := items[len(tests) + len(failed) :]:
            for outcome in run_tests(self.switch, left, wall_s=_SURVEY_WALL_S):
                if outcome.has_failed:
                    failed.append(outcome.test)
                else:
                    source = inspect.getsource(self.items[outcome.test].function)
                    tests[outcome.test] = vars(outcome) | {"digest": records.digest(source)}

        sources = {source for found in tests.values() for source, _ in found["reached"]}
        known = {source: sorted(self.names[source]) for source in sources}
        digest = records.file_digest(file)
        records.save("reach", file, {"digest": digest, "known": known, "tests": tests})
        return f"surveyed {file}" + "".join(f"\n  FAILS without a mutant: {one}" for one in failed)

    def try_all(self, source):
        results = records.load("results", source)
        passes_alone = {}
        mutants = [mutant for mutant in self._open() if mutant.file == source]
        for mutant in mutants:
            result = results.setdefault(mutant.name, {"tried": {}})
            test = result["caught_by"] = self._try(mutant, results, passes_alone)
            result["digest"] = test and self.reach.tests[test]["digest"]
            records.save("results", source, results)
        return f"tried {len(mutants)} mutants of {source}"

    def _try(self, mutant, results, passes_alone):
        """Returns a test that fails with the mutant and passes without, or None.

        Most mutants fail the first few tests, so the rounds begin short and then double.
        """
        tried = results[mutant.name]["tried"]
        catchers = {
            result.get("caught_by")
            for name, result in results.items()
            if name.startswith(f"{mutant.function}: ")
        }

        spent_s = 0.0
        while spent_s < self.options.seconds and (untried := self._untried(mutant, tried)):
            budget_s = min(max(_FIRST_ROUND_S, spent_s), self.options.seconds - spent_s)
            tests = choose(mutant, self.reach, untried, catchers=catchers, budget_s=budget_s)
            for outcome in self._run(tests, mutant):
                if outcome.has_failed and self._passes_alone(outcome.test, passes_alone):
                    return outcome.test
                tried[outcome.test] = self.reach.tests[outcome.test]["digest"]
                spent_s += self.reach.tests[outcome.test]["cpu_s"]
        return None

    def _passes_alone(self, test, known):
        if test not in known:
            known[test] = not self._run([test], None)[0].has_failed
            if not known[test]:
                print(f"FAILS alone without a mutant: {test}", flush=True)
        return known[test]

    def _untried(self, mutant, tried):
        """Returns the tests that could catch a mutant, and have not run with it since an edit."""
        tests = self.reach.by_mutant[mutant.file, mutant.name]
        return [test for test in tests if tried.get(test) != self.reach.tests[test]["digest"]]

    def _run(self, tests, mutant):
        surveys = [self.reach.tests[test] for test in tests]
        return run_tests(
            self.switch,
            [self.items[test] for test in tests],
            mutant=mutant,
            cpu_s=_SPARE_CPU_S + _SLOWDOWN * sum(one["cpu_s"] for one in surveys),
            wall_s=_SPARE_WALL_S + _SLOWDOWN * sum(one["wall_s"] for one in surveys),
        )

    def _open(self):
        return [
            mutant for mutant, verdict in self.verdicts() if verdict in ("SURVIVED", "UNREACHED")
        ]

    def verdicts(self):
        results = {source: records.load("results", source) for source in self.names}
        for mutant in self.wanted:
            key = (mutant.file, mutant.name)
            if self.reach.still_catches(results[mutant.file].get(mutant.name, {})):
                yield mutant, "caught"
            elif key in self.excuses:
                yield mutant, "equivalent"
            else:
                yield mutant, "SURVIVED" if self.reach.by_mutant[key] else "UNREACHED"

    def report(self):
        """Prints the mutants that need work, and the counts. Returns the exit code."""
        counts = collections.Counter()
        for mutant, verdict in self.verdicts():
            counts[verdict] += 1
            if verdict.isupper():
                tried = records.load("results", mutant.file).get(mutant.name, {}).get("tried", {})
                left = len(self._untried(mutant, tried))
                note = f"  ({left} tests untried)" if left else ""
                print(f"{verdict} {mutant.file}:{mutant.line} {mutant.name}{note}")

        print(
            f"{counts.total()} mutants:", ", ".join(f"{n} {v.lower()}" for v, n in counts.items())
        )
        gone = [(file, name) for file, name in self.excuses if name not in self.names.get(file, ())]
        for file, name in gone:
            print(f"GONE {file} {name}")
        return int(bool(gone) or any(verdict.isupper() for verdict in counts))


def _tests(pattern):
    return (ROOT / "tests").glob(pattern)


def _survey(file):
    return _run.survey(file)


def _try_all(source):
    return _run.try_all(source)


def main():
    global _run
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="*", help="parts of a mutant's file or name")
    parser.add_argument("--seconds", type=float, default=120, help="of tests for each mutant")
    parser.add_argument("--processes", type=int, default=8, help="most trials only wait")
    parser.add_argument("--list", action="store_true", help="only report the earlier runs")
    options = parser.parse_args()

    switch = Switch(SCOPE["code"])
    switch.install()
    _run = Run(switch, options)
    if unmatched := _run.unmatched():
        parser.error(f"no mutant matches {', '.join(unmatched)}; see tests/mutation/scope.toml")

    if not options.list and (files := _run.files_to_collect()):
        # The forks would share the files that capture pytest's output.
        arguments = ["-qq", "--capture=no", "-p", "no:cacheprovider", *files]
        if code := pytest.main(arguments, plugins=[_run]):
            return code
    return _run.report()


if __name__ == "__main__":
    sys.exit(main())
