"""Walks that use tables of changes give git's answers on awkward histories, and do little work."""

import contextlib
import itertools
import random
import zlib
from types import SimpleNamespace
from unittest import mock

import pytest
from dulwich.objects import ShaFile
from dulwich.repo import Repo
from support.repositories import stored_histories
from support.repositories.packing import PackStore
from support.repositories.thresholds import set_thresholds

from quorepo.storage.git.tables import fork_reach, pack_changes, pack_changes_build
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.history.blame import versions
from quorepo.storage.history.blame.blame import blame
from quorepo.storage.history.history_source import Caches, History
from quorepo.storage.history.log import first_parents, folder_commits, log_walk, ranked_walks
from quorepo.storage.history.log.diverging import count_diverging
from quorepo.storage.history.log.folder_commits import (
    FolderCommits,
    FolderProgress,
    LastCommitsOfEntries,
)
from quorepo.storage.history.log.log_walk import LogQuery, commits_of, count_commits
from quorepo.storage.history.log.merge_base import containing, merge_bases
from quorepo.storage.history.queries import Log
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import TREE
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.verify.fsck_policy import FsckPolicy

FILES = ["top", "a/f", "a/g", "b/f", "b/g", "c/d/f", "c/d/g", "c/h"]
START = 1_700_000_000
LENIENT = FsckPolicy({"zeroPaddedFilemode": "ignore"})


def put(path, text, mode=644):
    return f"M {mode} inline {path}\ndata {len(text)}\n{text}\n"


def commit(number, parents, changes, date=None, author="Ann", message="fix"):
    """Returns the input of `git fast-import` for a commit on a branch of its own."""
    date = date or START + number
    return (
        f"commit refs/heads/b{number}\nmark :{number}\nauthor {author} <a@x> {date} +0000\n"
        f"committer Bob <b@x> {date} +0000\ndata {len(message)}\n{message}\n"
        + "".join(f"{'merge' if n else 'from'} :{parent}\n" for n, parent in enumerate(parents))
        + changes
    )


def awkward_history(chance, count):
    """Has wrong clocks, several roots, octopus merges, reverts, and folders that become equal."""
    files, commits = {}, []
    for number in range(1, count + 1):
        wanted = chance.choices(range(5), [1, 50, 14, 3, 1])[0] if number > 1 else 0
        steps = chance.choices([1, 2, 3, 7, 30], [8, 2, 1, 1, 1], k=wanted)
        parents = list(dict.fromkeys(max(1, number - step) for step in steps))

        now = dict(files[parents[0]]) if parents else {}
        for parent in parents[1:]:
            now.update(one for one in files[parent].items() if chance.random() < 0.5)
        for path in chance.sample(FILES, chance.choice([0, 1, 1, 1, 2, 5])):
            lines = now.get(path, (f"{path}\n",))[0].splitlines(keepends=True)
            lines.insert(chance.randrange(len(lines) + 1), f"{number} {path}\n")
            earlier = files[chance.randrange(1, number)] if files else {}
            now[path] = chance.choices(
                [("".join(lines), 644), earlier.get(path), now.get(path) and (now[path][0], 755)],
                [8, 2, 1],
            )[0]
            now = {path: file for path, file in now.items() if file}
        if chance.random() < 0.1:
            source, copy = chance.sample("ab", 2)
            now = {path: file for path, file in now.items() if path[0] != copy}
            now |= {copy + path[1:]: file for path, file in now.items() if path[0] == source}
            now |= {f"{folder}/g": (f"{number}\n", 644) for folder in "ab"}

        files[number] = now
        changes = "deleteall\n" + "".join(put(path, *file) for path, file in now.items())
        date = START + number // 3 + chance.choice([0, 0, 0, 0, -20, 20])
        author = chance.choice(["Ann", "Bob", "Cy"])
        message = f"{chance.choice(['fix', 'Ann fixed', 'add'])} {number}"
        commits.append(commit(number, parents, changes, date, author, message))
    return commits


def respell(git_dir, count):
    """Rewrites all commits with some modes as old tools wrote them.

    As in git, the root tree is written for each commit, and another tree only if a file changed.
    """
    new_ids = {}
    odd = {0o040000: b"040000", 0o100644: b"100664", 0o100755: b"100775"}

    def rewritten(oid, seed):
        chance, content = random.Random(seed), b""
        for name, mode, entry in repository[oid].iteritems():
            spelling = odd[mode] if chance.random() < 0.3 else b"%o" % mode
            below = rewritten(entry, entry) if mode == 0o040000 else entry
            content += b"%b %b\0%b" % (spelling, name, bytes.fromhex(below.decode()))
        tree = ShaFile.from_raw_string(TREE, content)
        repository.object_store.add_object(tree)
        return tree.id

    with Repo(str(git_dir)) as repository:
        for ref in (b"refs/heads/b%d" % number for number in range(1, count + 1)):
            made = repository[ref]
            old_id = made.id
            made.tree = rewritten(made.tree, ref)
            made.parents = [new_ids[parent] for parent in made.parents]
            repository.object_store.add_object(made)
            repository.refs[ref] = new_ids[old_id] = made.id


def stored(folder, commits, pack_ends=(), object_format="sha1", tables=True, has_odd_modes=False):
    """Stores commits in git, and in packs that end at these numbers and at the last commit."""
    stream = "".join(commits).encode()
    with mock.patch.object(stored_histories, "moving_history", return_value=stream):
        source = stored_histories.StoredHistory(folder, 0, 0, object_format)
    if has_odd_modes:
        respell(source.git_dir, len(commits))
    ids = source.lines("rev-parse", *(f"b{n + 1}" for n in range(len(commits))))

    store = PackStore(folder / "parts", source.store.object_format)
    for start, end in itertools.pairwise([0, *pack_ends, len(ids)]):
        wanted = "\n".join([*ids[start:end], *(f"^{one}" for one in ids[:start]), ""])
        pack = source.git("pack-objects", "--revs", "--stdout", "-q", stdin=wanted.encode())
        store.add(pack, fsck=LENIENT)
    for pack in store.packs.packs if tables else ():
        pack_changes_build.write_pack_changes(store.packs, pack)

    def ask(*arguments):
        words = (one.hex() if isinstance(one, bytes) else one for one in arguments)
        return [bytes.fromhex(one.decode()) for one in source.git_or_nothing(*words).split()]

    oids = [bytes.fromhex(one) for one in ids]
    return SimpleNamespace(source=source, objects=store.packs, oids=oids, git=ask)


@pytest.fixture(scope="module", autouse=True)
def _small_packs_have_tables():
    with pytest.MonkeyPatch.context() as patch:
        set_thresholds(patch, table_objects_min=0)
        yield


@pytest.fixture(
    scope="module",
    params=[
        "one pack",
        "three packs",
        "no tables, odd modes",
        "equal hashes",
        "sha256, older tables",
        "one pack, odd modes",
    ],
)
def awkward(request, tmp_path_factory):
    kind = request.param
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ranked_walks, "_COMMITS_PER_TABLE_CHECK", 3)
        patch.setattr(first_parents, "_RANKS_PER_STEP", 7)
        patch.setattr(pack_changes, "SEARCHED_HASHES_MAX", 1)
        patch.setattr(pack_changes_build, "_PATHS_MAX", 7)
        if "older tables" in kind:
            patch.setattr(pack_changes_build, "EXHAUSTIVE", pack_changes.COMPLETE)
        if kind == "equal hashes":
            for module in (pack_changes_build, log_walk, folder_commits, versions):
                patch.setattr(module, "path_hash", lambda path: zlib.crc32(path) % 5 + 1)

        yield stored(
            tmp_path_factory.mktemp("awkward") / "r",
            awkward_history(random.Random(kind), 150),
            (100, 125) if kind.startswith(("three packs", "no tables")) else (),
            "sha256" if "sha256" in kind else "sha1",
            tables="no tables" not in kind,
            has_odd_modes="odd modes" in kind,
        )


def test_logs_and_counts_match_git(awkward):
    chance, history = random.Random(1), History(awkward.objects)
    for _ in range(100):
        tips = tuple(chance.choices(awkward.oids[60:], k=chance.choice([1, 1, 2, 5])))
        since = START + chance.randrange(30)
        paths = chance.sample([*FILES, "a", "c/d"], chance.choice([1, 1, 1, 3]))
        choices = [
            (0.4, {"topological": True}, "--topo-order"),
            (0.15, {"first_parent": True}, "--first-parent"),
            (0.15, {"since": since}, f"--since={since}"),
            (0.15, {"parents_max": 1}, "--no-merges"),
            (0.15, {"author": b"Ann"}, "--author=Ann"),
            (0.15, {"message": b"fix"}, "--grep=fix"),
        ]
        chosen = [one for one in choices if chance.random() < one[0]]
        if chosen[:1] == choices[:1] and choices[2] in chosen:
            continue  # with wrong clocks, git then drops commits that it lists by date
        fields = {name: value for _, field, _ in chosen for name, value in field.items()}
        paths = paths if chance.random() < 0.5 else []
        query = LogQuery(tips, paths=tuple(map(str.encode, paths)), **fields)

        expected = awkward.git("rev-list", *(flag for *_, flag in chosen), *tips, "--", *paths)
        assert list(commits_of(history, query)) == expected, query
        assert count_commits(history, query) == len(expected), query
        assert Log(query, 7, 5).answer(history).items == expected[7:12]


def test_counts_merge_bases_and_containing_tips_match_git(awkward):
    chance, history = random.Random(2), History(awkward.objects)
    reached = {}
    for line in awkward.source.lines("rev-list", "--all", "--parents", "--topo-order", "--reverse"):
        oid, *parents = map(bytes.fromhex, line.split())
        reached[oid] = {oid}.union(*(reached[parent] for parent in parents))

    for _ in range(100):
        one, other, third = chance.choices(awkward.oids, k=3)
        rest = reached[other] | reached[third]
        assert count_commits(history, LogQuery((other, third))) == len(rest)
        assert count_commits(history, LogQuery((one,), (other, third))) == len(reached[one] - rest)

        sides = len(reached[one] - reached[other]), len(reached[other] - reached[one])
        assert count_diverging(history, one, other) == sides

        common = reached[one] & rest
        best = common.difference(*(reached[oid] - {oid} for oid in common))
        assert sorted(merge_bases(history, one, [other, third])) == sorted(best)

        tips = chance.sample(awkward.oids, 9)
        assert containing(history, one, tips) == {tip for tip in tips if one in reached[tip]}


def test_last_commits_of_entries_match_git(awkward):
    history, earlier = History(awkward.objects), None
    for tip in awkward.oids[59::15]:
        paths = awkward.source.lines("ls-tree", "-rt", "--name-only", tip.hex())
        expected = {
            path.encode(): awkward.git("rev-list", "-1", tip, "--", path)[0] for path in paths
        }
        assert LastCommitsOfEntries(tip, list(expected)).answer(history) == list(expected.values())

        names = [path for path in expected if b"/" not in path]
        earlier = FolderCommits(tip, b"", names, 1000, earlier).answer(history)
        assert dict(earlier.found) == {name: expected[name] for name in names}


def blamed(repository, tip, path):
    """Returns the commit of each line, as we find it and as git does."""
    text = repository.source.git("blame", "-s", "-l", "--root", tip.hex(), "--", path)
    expected = [line.split()[0].decode() for line in text.splitlines()]
    parts = blame(History(repository.objects), tip, path.encode(), 1, len(expected), 1 << 20)
    return [part.commit.hex() for part in parts for _ in range(part.line_count)], expected


def test_blames_match_git(awkward):
    for tip in awkward.oids[89::20]:
        for path in awkward.source.lines("ls-tree", "-r", "--name-only", tip.hex()):
            found, expected = blamed(awkward, tip, path)
            assert found == expected, path


@pytest.mark.parametrize("other", ["1\n2\n", "1\n2\n3\n"])
@pytest.mark.parametrize("folders", ["ab", "ba"])
def test_blame_matches_git_for_files_in_two_folders_whose_trees_become_identical(
    tmp_path, folders, other
):
    first = put(f"{folders[0]}/f", "1\n3\n") + put(f"{folders[1]}/f", other)
    second = "".join(put(f"{one}/f", "1\n2\n3\n") + put(f"{one}/g", "new") for one in folders)
    repository = stored(tmp_path / "r", [commit(1, [], first), commit(2, [1], second)])
    for folder in folders:
        found, expected = blamed(repository, repository.oids[-1], f"{folder}/f")
        assert found == expected


def test_gitlink_is_not_confused_with_a_blob_of_the_same_id(tmp_path):
    blob = stored_histories.ObjectFormat.SHA1.object_id(b"blob", b"x")
    many = "".join(put(f"many/{number}", "x") for number in range(600))
    link = f"M 160000 {blob.hex()} sub\n"
    commits = [commit(1, [], put("f", "y")), commit(2, [1], link), commit(3, [2], many)]
    repository = stored(tmp_path / "r", commits)
    history, (_, added, tip) = History(repository.objects), repository.oids
    assert LastCommitsOfEntries(tip, [b"sub"]).answer(history) == [added]
    assert list(commits_of(history, LogQuery((tip,), paths=(b"sub",)))) == [added]


@pytest.fixture(scope="module")
def long(tmp_path_factory):
    """Has 3,000 commits. Every tenth is a merge, and each of the first 200 adds a file."""
    commits = [commit(1, [], put("d/busy", "0"))]
    for number in range(2, 3001):
        parents = [number - 1] if number % 10 else [number - 1, number - 4]
        changes = put(f"d/{number}", f"file {number}") if number <= 200 else ""
        changes += put("d/busy", str(number)) if number % 10 == 5 else ""
        commits.append(commit(number, parents, changes))
    return stored(tmp_path_factory.mktemp("long") / "r", commits)


def steps_of(objects, work):
    history = History(objects)
    with mock.patch.object(history, "spend") as spend:
        work(history)
    return sum(call.args[0] if call.args else 1 for call in spend.call_args_list)


def test_the_first_topological_page_costs_no_more_on_a_longer_history(long):
    pages = [Log(LogQuery((long.oids[n],), topological=True), 0, 50) for n in (299, 2999)]
    short, longer = (steps_of(long.objects, page.answer) for page in pages)
    assert short == longer < 70


def test_count_does_not_visit_the_commits_of_a_self_contained_pack(long):
    assert count_commits(History(long.objects, budget=60), LogQuery((long.oids[-1],))) == 3000


def test_merge_base_commit_count_and_contains_queries_take_few_steps_on_a_long_history(long):
    old, tip = long.oids[20], long.oids[-1]
    assert merge_bases(History(long.objects, budget=600), tip, [old]) == [old]
    assert count_commits(History(long.objects, budget=600), LogQuery((tip,), (old,))) == 2979
    assert containing(History(long.objects, budget=60), old, [tip, long.oids[0]]) == {tip}


def test_over_budget_count_for_an_often_changed_file_fails_before_walking(long):
    history = History(long.objects, budget=400)
    with mock.patch.object(history, "commit") as looked_up, pytest.raises(TooMuchWork):
        count_commits(history, LogQuery((long.oids[-1],), paths=(b"d/busy",)))
    assert not looked_up.called


def test_folder_last_commit_search_reuses_an_earlier_result(long):
    marker = long.oids[0]  # no search would find this commit
    earlier = FolderProgress(long.oids[2500], [(b"7", marker)], [])
    traced = FolderCommits(long.oids[-1], b"d", [b"7"], 1000, earlier).answer(History(long.objects))
    assert traced.found == [(b"7", marker)]


def test_log_filtered_by_author_on_a_long_history_needs_few_commit_lookups(long):
    history = History(long.objects)
    with mock.patch.object(history, "commit", wraps=history.commit) as looked_up:
        assert not list(commits_of(history, LogQuery((long.oids[-1],), author=b"Bob")))
    assert looked_up.call_count < 500


@pytest.mark.parametrize("is_folder", [True, False])
def test_last_commits_and_the_log_of_a_file_read_few_trees(long, is_folder):
    history, tip = History(long.objects), long.oids[-1]
    paths = [b"d/%d" % number for number in range(2, 200) if number % 10]
    kind = type(long.objects)
    with mock.patch.object(kind, "get_at", autospec=True, side_effect=kind.get_at) as read:
        if is_folder:
            found = LastCommitsOfEntries(tip, paths).answer(history)
            assert found == [long.oids[int(path[2:]) - 1] for path in paths]
        else:
            assert count_commits(history, LogQuery((tip,), paths=(b"d/busy",))) == 301
    assert read.call_count < 20


@pytest.mark.parametrize("topological", [False, True])
def test_follow_renames_page_rereads_nothing_from_earlier_pages(tmp_path, topological):
    commits = [commit(n, [n - 1] if n > 1 else [], put("d/old", f"{n}")) for n in range(1, 20)]
    commits.append(commit(20, [19], "R d/old d/new\n"))
    commits += [commit(n, [n - 1], put("d/new", f"{n}")) for n in range(21, 41)]
    repository = stored(tmp_path / "r", commits)
    objects, caches, kind = repository.objects, Caches(), type(repository.objects)
    query = LogQuery(
        (repository.oids[-1],), paths=(b"d/new",), follow=True, topological=topological
    )
    first = Log(query, 0, 35).answer(History(objects, caches))

    with (
        mock.patch.object(kind, "get_at", autospec=True, side_effect=kind.get_at) as read,
        mock.patch.object(log_walk, "find_source", wraps=log_walk.find_source) as searched,
    ):
        second = Log(query, 35, 35).answer(History(objects, caches))

    assert first.items + second.items == repository.oids[::-1]
    assert read.call_count <= 2 * len(second.items)  # the root tree and the folder
    assert not searched.called


def tagged(history, folder, targets):
    """Returns the ids of new tags, and a pack with only them. The last tag names another one."""
    source, tags = history.source, []
    for number, target in enumerate([*targets, None]):
        oid, kind = (target, "commit") if target else (tags[0], "tag")
        text = f"object {oid.hex()}\ntype {kind}\ntag t{number}\ntagger A <a@x> 1 +0000\n\n"
        tags.append(bytes.fromhex(source.git("mktag", stdin=text.encode()).decode()))

    store = PackStore(folder, history.objects.object_format)
    store.add(source.git("pack-objects", "--all", "--stdout", "-q"), fsck=LENIENT)
    wanted = "".join(f"{tag.hex()}\n" for tag in tags).encode()
    store.add(source.git("pack-objects", "--stdout", "-q", stdin=wanted))
    return tags, store.packs.packs[1]


@pytest.mark.parametrize("steps", [1, 10])
def test_objects_reachable_in_a_fork_match_git_rev_list(awkward, tmp_path, monkeypatch, steps):
    monkeypatch.setattr(fork_reach, "_STEPS_PER_MARKING", steps)
    chance = random.Random(steps)
    tags, tag_pack = tagged(awkward, tmp_path / "tags", chance.sample(awkward.oids, 5))
    objects = PackSet([*awkward.objects.packs, tag_pack], awkward.objects.object_format)
    contents = sorted({oid for pack in objects.packs for oid in pack.iter_oids()})

    def interrupt():
        if chance.random() < 0.02:
            raise TooMuchWork

    for _ in range(12):
        walk, values = fork_reach.ReachabilityWalk(), []
        for _ in range(3):
            values += [*chance.sample(awkward.oids, chance.choice([1, 3])), chance.choice(tags)]
            walk.add(values)
            expected = set(awkward.git("rev-list", "--objects", "--no-object-names", *values))

            asked = [*chance.sample(awkward.oids, 100), *tags]
            asked += chance.sample(contents, chance.choice([0, 0, 20]))
            chance.shuffle(asked)
            while asked:
                with contextlib.suppress(TooMuchWork):
                    is_reached = walk.has(CommitReader(objects), asked[-1], interrupt)
                    assert is_reached == (asked.pop() in expected)


def test_a_fork_finds_old_commits_without_reading_the_newer_ones(tmp_path):
    commits = [commit(n, [n - 1] if n > 1 else [], put("f", f"{n}")) for n in range(1, 1001)]
    history = stored(tmp_path / "r", commits, [980])
    walk, spend = fork_reach.ReachabilityWalk(), mock.Mock()
    walk.add(history.oids[-1:])

    for oid in history.oids[500::-100]:
        assert walk.has(CommitReader(history.objects), oid, spend)

    assert spend.call_count < 150
    assert walk.size() > len(walk.found)


def test_reachability_in_a_fork_stays_correct_after_its_packs_are_merged(tmp_path, monkeypatch):
    monkeypatch.setattr(fork_reach, "_STEPS_PER_MARKING", 1)
    commits = [  # two histories with interleaved dates
        commit(n, [] if n in (1, 21) else [n - 1], put("f", f"{n}"), START + (n - 1) % 20)
        for n in range(1, 41)
    ]
    before = stored(tmp_path / "before", commits[:20])
    consolidated = stored(tmp_path / "after", commits)
    walk = fork_reach.ReachabilityWalk()
    walk.add(before.oids[-1:])
    assert walk.has(CommitReader(before.objects), before.oids[0])

    reader = CommitReader(consolidated.objects)
    assert [oid for oid in consolidated.oids[20:] if walk.has(reader, oid)] == []
    assert [oid for oid in consolidated.oids if walk.has(reader, oid)] == before.oids
