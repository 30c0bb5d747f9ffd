"""The saved rows of the last run, with the conditions under which they were measured."""

import dataclasses
import datetime
import json
import os
import platform
import re
from pathlib import Path

from support.git import git
from support.other_clients import ROOT

from bench.suite import programs
from bench.suite.rows import Row

FILE = ROOT / "tests/bench/figures.json"


@dataclasses.dataclass
class Results:
    """All rows were measured under `conditions`. A repeated part may add to `runs`."""

    conditions: dict
    runs: list[str] = dataclasses.field(default_factory=list)
    rows: list[Row] = dataclasses.field(default_factory=list)

    @classmethod
    def load(cls, file=FILE):
        saved = json.loads(file.read_text("utf-8"))
        return cls(saved["conditions"], saved["runs"], [Row(**row) for row in saved["rows"]])

    def save(self, file=FILE):
        """Writes one line for each row, and replaces the file atomically."""
        head = json.dumps({"conditions": self.conditions, "runs": self.runs}, indent=1)
        rows = ",\n".join(f"  {json.dumps(_fields(row))}" for row in self.rows)
        new = file.with_suffix(".new")
        new.write_text(f'{head.removesuffix("\n}")},\n "rows": [\n{rows}\n ]\n}}\n', "utf-8")
        new.replace(file)

    def replace(self, part, history, pattern, rows):
        """Replaces the rows of a part whose names match `pattern`. Rows keep their places."""
        new = {(row.part, row.history, row.name): row for row in rows}
        kept = []
        for row in self.rows:
            if repeated := new.pop((row.part, row.history, row.name), None):
                kept.append(repeated)
            elif (row.part, row.history) != (part, history) or not re.search(pattern, row.name):
                kept.append(row)
        self.rows = [*kept, *new.values()]


def _fields(row):
    values = ((field, getattr(row, field.name)) for field in dataclasses.fields(row))
    return {
        field.name: round(value, 4) if isinstance(value, float) else value
        for field, value in values
        if value != field.default
    }


def this_run():
    """Returns the measured commit and today's date, in words."""
    commit = git("rev-parse", "--short=8", "HEAD", cwd=ROOT).stdout.strip()
    return f"{commit} on {datetime.datetime.now(datetime.UTC).date()}"


def conditions_here(histories):
    """Returns what must be equal for figures to belong together."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "processor": model[1] if model else platform.machine(),
        "cores": os.process_cpu_count(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        "python": platform.python_version(),
        "peers": programs.versions(),
        "histories": {label: _describe(path) for label, path in histories.items()},
    }


def _describe(path):
    def ask(*arguments):
        return git("-c", "safe.directory=*", *arguments, cwd=path).stdout.strip()

    return {
        "name": path.name.removesuffix(".git"),
        "commit": ask("rev-parse", "HEAD")[:8],
        "commits": int(ask("rev-list", "--count", "HEAD")),
        "files": len(ask("ls-tree", "-r", "HEAD").splitlines()),
    }
