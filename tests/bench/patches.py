"""Applies the commits of a repository as patches, and compares the results with git's.

    PYTHONPATH=tests .venv/bin/python -m bench.patches [--commits N] [--every N] PATH

`PATH` is a git directory whose objects are all in packs; it is only read. Each commit runs through
`storage/operations`, without a node: as a mail against `git am`, as a diff against its own tree,
and as a diff on an older commit against `git apply`. Each difference is printed, and makes the
exit code 1.
"""

import argparse
import collections
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from support.patches import Patching

from quorepo.storage.errors import Rejected

OLDER_BY = 100  # first parents


def verdicts(clone: Patching, commit: str) -> Iterator[tuple[str, str | None, str | None]]:
    """(case, our id, git's id); None is a refusal."""

    def ours(base: str, patch: bytes, *, mails: bool = False) -> str | None:
        try:
            return clone.ours(base, patch, mails=mails)["commit" if mails else "tree"]
        except Rejected:
            return None

    parent, tree = clone.oid(f"{commit}~"), clone.oid(f"{commit}^{{tree}}")
    mail = clone.run("format-patch", "--stdout", "--always", "-C", "-1", commit)
    yield "mail", ours(parent, mail, mails=True), clone.am(parent, mail)
    if diff := clone.run("diff", "--binary", "--no-prefix", parent, commit):
        yield "diff", ours(parent, diff), tree
        older = clone.run("rev-list", "--first-parent", f"-{OLDER_BY}", parent).split()[-1].decode()
        diff = clone.run("diff", "--binary", parent, commit)
        yield "diff on an older commit", ours(older, diff), clone.apply(older, diff)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path)
    parser.add_argument("--commits", type=int, default=200)
    parser.add_argument("--every", type=int, default=1, help="take each Nth commit")
    options = parser.parse_args()
    counts: collections.Counter[str] = collections.Counter()
    with tempfile.TemporaryDirectory() as scratch:
        clone = Patching.sharing(options.path.resolve(), Path(scratch))
        listed = clone.run("rev-list", "--no-merges", "--min-parents=1", "HEAD").decode().split()
        for commit in listed[:: options.every][: options.commits]:
            for case, ours, gits in verdicts(clone, commit):
                same = "same" if gits else "both refuse"
                counts[f"{case}: {same if ours == gits else 'DIFFERENT'}"] += 1
                if ours != gits:
                    print(f"{commit}, {case}: {ours}, git has {gits}", flush=True)
    for name, count in sorted(counts.items()):
        print(f"{count:6} {name}")
    return any("DIFFERENT" in name for name in counts)


if __name__ == "__main__":
    sys.exit(main())
