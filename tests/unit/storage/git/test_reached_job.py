"""A job in a fork confirms reachable objects cheaply, and no shortcut confirms another one."""

from types import SimpleNamespace
from unittest import mock

import pytest
from support.repositories.packing import PackStore, PackWriter, commit, object_id, tree

from quorepo.storage.errors import Unavailable
from quorepo.storage.git.builder import reached_job
from quorepo.storage.git.builder.reachability import VisibleObjects
from quorepo.storage.git.builder.reached_job import FindReached, ReachabilityCheck
from quorepo.storage.git.tables import fork_reach
from quorepo.storage.git.tables.fork_reach import ReadablePast, RefValues
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.workers.jobs import JobContext

PRUNED = b"\x01" * 20


@pytest.fixture(scope="module")
def repo(tmp_path_factory):
    """`tip` has the folder `a` also below `b`, and its parent has `old`. It does not reach `gone`,
    which its gitlink names, nor `secret`, which its file `decoy` names as a tree would.
    """
    repo, writer = SimpleNamespace(), PackWriter()

    def add(name, kind, content):
        writer.whole(kind, content)
        setattr(repo, name, oid := object_id(kind, content))
        return oid

    def folder(name, file):
        return add(name, TREE, tree(("100644", b"file", add(file, BLOB, file.encode()))))

    add("gone", COMMIT, commit(folder("gone_root", "secret")))
    add("parent", COMMIT, commit(folder("old_root", "old")))
    entries = (
        ("40000", b"a", folder("a", "in_a")),
        ("40000", b"b", add("b", TREE, tree(("40000", b"inner", repo.a)))),
        ("40000", b"c", folder("c", "in_c")),
        ("100644", b"decoy", add("decoy", BLOB, tree(("100644", b"x", repo.secret)))),
        ("160000", b"module", repo.gone),
    )
    add("tip", COMMIT, commit(add("root", TREE, tree(*entries)), [repo.parent]))
    repo.store = PackStore(tmp_path_factory.mktemp("data"))
    repo.store.add(writer.finish())
    return repo


@pytest.fixture(autouse=True)
def without_earlier_walks():
    fork_reach._walks.clear()


@pytest.fixture
def trees_read(repo, monkeypatch):
    """Leaves the near trees as the only cheap proof. Returns a function that lists those read."""
    monkeypatch.setattr(VisibleObjects, "is_reachable_by_tables", lambda *_: False)
    with mock.patch.object(PackSet, "get", autospec=True, side_effect=PackSet.get) as get:
        trees = (repo.root, repo.a, repo.b, repo.c, repo.old_root)
        yield lambda: [call.args[1] for call in get.call_args_list if call.args[1] in trees]


def values_of(repo, **fields):
    return RefValues((1, 0, ReadablePast()), [PRUNED, repo.tip], **fields)


def check_of(repo, near=(), **fields):
    context = JobContext(repo.store.description())
    return ReachabilityCheck(context, repo.store.packs, values_of(repo, **fields), near)


@pytest.mark.parametrize("is_near", [False, True])
def test_only_what_a_ref_value_reaches_is_allowed(repo, is_near):
    check = check_of(repo, [repo.tip] if is_near else [], walk_s=3600)
    assert all(map(check, [repo.root, repo.in_c, repo.old, repo.parent, repo.tip, repo.decoy]))
    assert not any(map(check, [repo.secret, repo.gone_root, repo.gone]))


def test_without_time_for_a_walk_an_unconfirmed_object_needs_the_edges_verdict(repo):
    check = check_of(repo, [repo.tip], walk_s=0)
    assert check(repo.in_c)
    assert check.is_confirmed(repo.old)
    with pytest.raises(Unavailable) as caught:
        check(repo.secret)
    assert caught.value.metadata["undecided_oid"] == repo.secret.hex()

    assert not check_of(repo, walk_s=0, verdicts={repo.secret: False})(repo.secret)


def test_near_trees_are_read_once_and_only_until_the_object_is_found(repo, trees_read):
    check = check_of(repo, [repo.tip])
    assert check.is_confirmed(repo.tip)
    assert not check.is_confirmed(repo.parent)
    assert trees_read() == []

    assert check.is_confirmed(repo.in_a)
    assert trees_read() == [repo.root, repo.a]

    assert not check.is_confirmed(repo.old)
    assert trees_read() == [repo.root, repo.a, repo.b, repo.c]


def test_the_near_tree_that_was_last_asked_for_is_read_first(repo, trees_read):
    check = check_of(repo, [repo.tip])
    assert all(map(check.is_confirmed, [repo.root, repo.c, repo.in_c]))
    assert trees_read() == [repo.root, repo.c]


def test_no_more_near_trees_are_read_than_the_limit(repo, trees_read, monkeypatch):
    monkeypatch.setattr(reached_job, "_NEAR_TREES_MAX", 2)
    assert not check_of(repo, [repo.tip]).is_confirmed(repo.in_c)
    assert trees_read() == [repo.root, repo.a]


@pytest.mark.parametrize("resumes", [False, True])
def test_only_the_first_job_confirms_objects_by_the_tables(repo, resumes):
    job = FindReached(values_of(repo), [repo.old, repo.secret], 0, resumes)
    assert job.run(JobContext(repo.store.description())) == ({} if resumes else {repo.old: True})


def test_an_unreachable_object_that_is_named_twice_stays_unreachable(repo):
    job = FindReached(values_of(repo), [repo.secret, repo.old, repo.secret], 3600)
    assert job.run(JobContext(repo.store.description())) == {repo.secret: False, repo.old: True}
