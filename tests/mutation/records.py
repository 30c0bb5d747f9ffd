"""What earlier runs have found, in build/mutation: what each test reaches, and what caught what."""

import collections
import hashlib
import json
import tomllib

from mutation.switch import ROOT

FOLDER = ROOT / "build/mutation"
EXCUSES = ROOT / "tests/mutation/equivalent"


def load(kind, file):
    path = _path(kind, file)
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def save(kind, file, record):
    path = _path(kind, file)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_text(json.dumps(record), encoding="utf-8")
    path.with_suffix(".new").replace(path)


def _path(kind, file):
    return FOLDER / kind / f"{file.replace('/', '-')}.json"


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def file_digest(file):
    return digest((ROOT / file).read_text(encoding="utf-8"))


def is_current(survey, file, names):
    """Whether a test file is as surveyed, and the code that it reached has no new mutant.

    `names` has the names of the mutants of each source file.
    """
    is_known = all(names[source] <= set(known) for source, known in survey.get("known", {}).items())
    return survey.get("digest") == file_digest(file) and is_known


def excuses():
    """Returns the reason why no test can catch a mutant, by its file and name."""
    found = {}
    for path in sorted(EXCUSES.glob("*.toml")):
        for file, rows in tomllib.loads(path.read_text(encoding="utf-8")).items():
            found |= {(file, name): row["why"] for row in rows for name in row["mutants"]}
    return found


class Reach:
    """The surveys of all test files: each test's cost, and the mutants that it could catch."""

    def __init__(self, files):
        self.tests = {}
        self.by_mutant = collections.defaultdict(list)
        for file in files:
            self.tests |= load("reach", file).get("tests", {})
        for test, found in self.tests.items():
            for source, name in found["reached"]:
                self.by_mutant[source, name].append(test)

    def still_catches(self, result):
        """Whether a mutant was caught by a test that has not been edited since."""
        test = self.tests.get(result.get("caught_by"))
        return test is not None and test["digest"] == result.get("digest")
