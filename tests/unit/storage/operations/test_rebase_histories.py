"""Compares rebases with git's, after the target has squashed, picked and reverted commits."""

import collections
import itertools
import random

import pytest
from support.git import git
from support.jobs import merge_operation
from support.repositories.moved_files import commit_of
from support.repositories.packing import PackStore, git_bytes

from quorepo.storage.operations import merging
from quorepo.storage.operations.new_objects import NewObjects

PERSON = b"A <a@example.com> 1700000000 +0000"
BASE = dict.fromkeys(("a1", "a2", "b1", "c1"), 0)  # the values of lines, by file and place
SQUASHED = 99  # an author time that no commit of the topic has


def files_of(lines):
    files = collections.defaultdict(bytes)
    for name, value in lines.items():
        context = "".join(f"{name} context {number}\n" for number in range(4))
        files[name[0]] += f"{context}{name}={value}\n{context.upper()}".encode()
    return files


def states(commits):
    """A commit is its author time and the lines that it sets."""
    return list(itertools.accumulate((lines for _, lines in commits), dict.__or__, initial=BASE))


def generated(seed):
    chance, topic, target = random.Random(seed), [], []
    for time in range(chance.randint(3, 5)):
        now, names = states(topic)[-1], chance.sample(list(BASE), chance.choice((1, 1, 2)))
        is_revert = chance.random() < 0.7
        topic.append((time, {name: 0 if now[name] and is_revert else time + 1 for name in names}))
    for time, lines in topic[: chance.randint(2, len(topic))]:
        way, before = (
            chance.choice(["pick"] * 4 + ["squash", "join", "revert", "omit"]),
            states(target)[-1],
        )
        if way == "join" and target:
            lines = target.pop()[1] | lines
        if way != "omit":
            target.append((time if way in ("pick", "revert") else SQUASHED, lines))
        if way == "revert":
            target.append((SQUASHED, before))
    return topic, [*target, (SQUASHED, {chance.choice(list(BASE)): 9})]


def rebased(folder, histories):
    """Yields each rebase's lines and warnings, and the lines after git's; None: a conflict."""
    stream = commit_of("base", 1, 0, files_of(BASE))
    for number, history in enumerate(histories):
        for name, commits in zip(("topic", "target"), history, strict=True):
            for mark, ((time, _), lines) in enumerate(
                zip(commits, states(commits)[1:], strict=True), 2
            ):
                head, committer, *rest = commit_of(
                    f"{name}{number}", mark, mark - 1, files_of(lines)
                )
                author = b"author A <a@example.com> %d +0000" % (1700000000 + time)
                stream += [head, author, committer.replace(b"C", name.encode()), *rest]
    git("init", "--quiet", str(work := folder / "work"))
    git_bytes("fast-import", "--quiet", cwd=work, stdin=b"\n".join(stream) + b"\n")
    git("checkout", "base", cwd=work)
    store = PackStore(folder / "data")
    store.add(git_bytes("pack-objects", "--all", "--stdout", "-q", cwd=work))
    listed = git("branch", "--format=%(refname:short) %(objectname)", cwd=work).stdout
    tips = dict(map(str.split, listed.splitlines()))
    for number in range(len(histories)):
        ours, onto, objects = (
            tips[f"topic{number}"],
            tips[f"target{number}"],
            NewObjects(store.packs),
        )
        spec = merge_operation(
            "rebase", PERSON, b"", ours=ours, onto=onto, upstream=onto, commits_max=9
        )
        made = merging.combine(objects, spec, folder / "tmp" / "merge")
        if isinstance(made, merging.Conflicts):
            yield None, "", None
            continue
        entries = objects.entries(objects.tree_of(made[0])).values()
        lines = lines_of(objects.get(oid)[1] for _, oid in entries)
        if git("rebase", onto, ours, cwd=work, check=False).returncode:
            git("rebase", "--abort", cwd=work)
            of_git = None
        else:
            of_git = lines_of(file.read_bytes() for file in work.glob("[abc]"))
        yield lines, "\n".join(made[1].get("warnings", ())), of_git


def lines_of(contents):
    words = b"".join(contents).decode().split()
    return {word[:2]: int(word[3:]) for word in words if "=" in word}


def test_retried_rebase_conflicts_rather_than_skip_a_commit_whose_change_would_be_lost(tmp_path):
    off, on, raised, again = (1, {"a1": 1}), (2, {"a1": 0}), (3, {"b1": 1}), (SQUASHED, {"b1": 2})
    both = (2, on[1] | raised[1])
    histories = [
        ([off, on, raised], [(SQUASHED, off[1]), on, raised, again]),
        ([off, both], [(SQUASHED, off[1]), both, again]),
        ([off, raised], [off, (SQUASHED, on[1]), raised, again]),
        ([(1, off[1] | raised[1])], [(1, off[1] | raised[1]), (SQUASHED, BASE), again]),
        ([off, raised], [off, (SQUASHED, on[1] | {"a2": 1}), raised, again]),
        ([off, raised], [raised, again]),
    ]
    found = [lines for lines, *_ in rebased(tmp_path, histories)]
    assert found == [None, None, None, None, None, BASE | {"a1": 1, "b1": 2}]


@pytest.mark.parametrize("count", [100, pytest.param(3000, marks=pytest.mark.slow)])
def test_a_rebase_loses_no_change_and_differs_from_git_only_to_keep_one(tmp_path, count):
    histories, retried = [generated(seed) for seed in range(count)], 0
    for seed, (lines, warnings, of_git) in enumerate(rebased(tmp_path, histories)):
        topic, target = (states(commits)[-1] for commits in histories[seed])
        retried += "the target took it" in warnings
        for name, value in (lines or {}).items():
            assert value in (topic[name], target[name]), seed
            assert of_git is None or value in (of_git[name], topic[name]), seed
    assert retried > count // 20
