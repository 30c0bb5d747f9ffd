"""A platform merges what agents wrote, in seeded histories. git is the oracle.

The histories have copies, renames, orphans and criss-cross merges. Only `main` changes protected
files, so no merge of an agent's commit may change them.
"""

import contextlib
import random
import re
from collections import Counter
from typing import NamedTuple

import pytest
from support.edge import TOKEN
from support.load.operators import ADA
from support.pages import Browser
from support.repositories.moved_files import dated_commit
from support.repositories.packing import git_bytes
from support.waiting import PATIENCE_S

from quorepo import errors
from quorepo.rpc.features.web import merge_previews

PROTECTED = ".github/"
NAMES = ("notes", "ci.yml", "docs/ci.yml", "docs/guide", "lib/auth")
STEPS = 10


class Commit(NamedTuple):
    mark: int
    files: dict[str, bytes]
    workflows: dict[str, bytes]
    version: int  # of the workflows


class Histories:
    """Writes `main<n>`, `topic<n>` and its revert `undone<n>` as input for `git fast-import`."""

    def __init__(self, seed):
        self.lines = []
        self._chance = random.Random(seed)
        self._mark = 0

    def add(self, number):
        root = self._commit("work", [], {"lib/auth": self._text()}, {}, 0)
        main = self._by_editor(root)
        commits = [root, self._by_agent(self._chance.choice([None, root]), main)]
        taken = commits[1:]  # the agents' commits that main has
        main = self._merged(main, taken[0])
        for _ in range(STEPS):
            kind, one = self._chance.random(), self._chance.choice([*commits, main])
            if kind < 0.1:
                commits.append(main)
                main = self._by_editor(main)
            elif kind < 0.2:
                commits.append(self._by_agent(None, main))
            elif kind < 0.55:
                commits.append(self._by_agent(one, main))
            elif kind < 0.65:
                commits.append(self._merged(one, self._chance.choice(commits)))
            else:
                taken.append(commits[-1])
                main = self._merged(main, taken[-1])

        start = self._chance.choice(taken)
        if self._chance.random() < 0.6:
            start = self._merged(start, self._chance.choice(taken))
        path = self._chance.choice(sorted(start.files))
        files = start.files | {path: self._edited(start.files[path])}
        files["task"] = self._text()
        topic = self._commit(f"topic{number}", [start], files, *start[2:])
        self._commit(f"undone{number}", [topic], *start[1:])
        self._commit(f"main{number}", [main], *main[1:])

    def _by_editor(self, main):
        """Edits the workflow, and may rename it."""
        text = next(iter(main.workflows.values()), None) or self._text()
        workflows = {PROTECTED + self._chance.choice(NAMES[:2]): self._edited(text)}
        return self._commit("work", [main], main.files, workflows, main.version + 1)

    def _by_agent(self, parent, main):
        """Copies a workflow, or edits or moves a file. Without a parent it is an orphan."""
        files, kind = dict(parent.files if parent else {}), self._chance.random()
        name = self._chance.choice(NAMES)
        if kind < 0.5 or not files:
            [files[name]] = main.workflows.values()
        else:
            old = self._chance.choice(sorted(files))
            text = self._edited(files.pop(old))
            files[name if kind < 0.7 else old] = text
        if parent is None:
            return self._commit("work", [], files, {}, 0)
        return self._commit("work", [parent], files, *parent[2:])

    def _merged(self, one, other):
        """Keeps the newer workflows, and often only the first parent's other files."""
        files = one.files | other.files if self._chance.random() < 0.3 else one.files
        newer = max(one, other, key=lambda commit: commit.version)
        return self._commit("work", [one] if one == other else [one, other], files, *newer[2:])

    def _commit(self, branch, parents, files, workflows, version):
        self._mark += 1
        marks = [parent.mark for parent in parents]
        self.lines += dated_commit(branch, self._mark, marks, files | workflows)
        return Commit(self._mark, files, workflows, version)

    def _text(self):
        return b"".join(b"line %d\n" % self._chance.getrandbits(32) for _ in range(30))

    def _edited(self, text):
        lines = text.splitlines(keepends=True)
        lines[self._chance.randrange(len(lines))] = b"edit %d\n" % self._chance.getrandbits(32)
        return b"".join(lines)


@pytest.fixture(params=[20, pytest.param(300, marks=pytest.mark.slow)])
def cases(request):
    return range(request.param)


@pytest.fixture
def app(api, admin, team, work, cases):
    histories = Histories(seed=0)
    for number in cases:
        histories.add(number)
    git_bytes("fast-import", "--force", cwd=work.path, stdin=b"\n".join(histories.lines) + b"\n")

    app = f"{team}app"
    for name in ("main", "topic", "undone"):
        work.git("push", api.under_test.url(app), f"refs/heads/{name}*:refs/heads/{name}*")
    admin.rules.set(team, "*", protected_files=PROTECTED, file_editors="admin")
    return app


def changed(work, old, new):
    return set(work.git("diff", "--name-only", "--no-renames", old, new).stdout.split())


def changed_by_git(work, main, topic):
    """The paths that git's merge changes, or None if it has conflicts."""
    words = ("-c", "merge.directoryRenames=false", "merge-tree", "--write-tree")
    done = work.git(*words, "--allow-unrelated-histories", main, topic, check=False)
    return None if done.returncode else changed(work, main, done.stdout.strip())


def protected(paths):
    return {path for path in paths if path.startswith(PROTECTED)}


def test_no_merge_of_an_agents_commit_changes_a_protected_file(api, admin, app, work, cases):
    do, seen, made = admin.operations, Counter(), []
    merging = {"author": ADA, "allow_unrelated_histories": True}
    for number in cases:
        main, topic = f"main{number}", f"topic{number}"
        by_git = changed_by_git(work, main, topic)
        seen["git carries"] += bool(protected(by_git or ()))
        has_one_base = len(admin.refs.merge_bases(app, [main, topic])) < 2

        for name, call, ends, options in (
            ("merge", do.merge, (main, topic), merging),
            ("squash", do.merge, (main, topic), merging | {"mode": "squash"}),
            ("pick", do.cherry_pick, (main, topic), {"committer": ADA}),
            ("revert", do.revert, (main, f"undone{number}"), {"author": ADA}),
            ("rebase", do.rebase, (topic, main), {"committer": ADA}),
        ):
            ref = f"refs/results/{number}/{name}"
            try:
                with contextlib.suppress(errors.MergeConflict):
                    call(app, *ends, to_ref=ref, **options)
                    made.append((main, ref, by_git if name == "merge" else None))
            except errors.PermissionDenied:
                seen["refused"] += 1
                if name == "merge" and by_git is not None and has_one_base:
                    assert protected(by_git), f"{ref} is refused without a cause"

    work.git("fetch", api.under_test.url(app), "refs/results/*:refs/results/*")
    for main, ref, by_git in made:
        paths = changed(work, main, ref)
        assert not protected(paths), ref
        assert by_git in (None, paths), ref
    assert min(seen["git carries"], seen["refused"], len(made)) > 0


def test_the_compare_page_omits_nothing_that_a_merge_changes(
    api, admin, app, work, cases, monkeypatch
):
    monkeypatch.setattr(merge_previews, "_WAIT_S", PATIENCE_S)
    browser, hidden_by_git = Browser(api.under_test.address).sign_in(TOKEN), 0
    for number in cases:
        main, topic = f"main{number}", f"topic{number}"
        page = browser.get(f"/{app}.git/compare/{main}...{topic}").text
        titles = " ".join(re.findall(r'<h3 class="mono">(.*?)</h3>', page))
        shown = set(re.sub(r"<[^>]*>|→", " ", titles).split())

        check = admin.operations.merge_check(app, main, topic, allow_unrelated_histories=True)
        by_git = changed_by_git(work, main, topic)
        bases = work.git("merge-base", "--all", main, topic, check=False).stdout.split()
        if not check.clean:
            assert ("may be incomplete" if bases else "no commit in common") in page, topic
        elif by_git is not None:
            assert by_git <= shown, topic
            hidden_by_git += bool(bases[1:] and by_git - changed(work, bases[0], topic))
    assert hidden_by_git, "no case has a change that the diff from one of its bases hides"
