"""Readers share the walk through a repository's trees, and none gains an object by that."""

import random
from unittest import mock

import pytest
from support.repositories.packing import PackStore, PackWriter, commit, object_id, tree

from quorepo.storage.git.builder.reached_job import FindReached
from quorepo.storage.git.tables.fork_reach import ReadablePast, RefValues
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.workers.jobs import JobContext


class History:
    """Commits with one file in a folder, and all that each commit reaches."""

    def __init__(self, folder):
        self.store, self.writer, self.reached = PackStore(folder), PackWriter(), {}
        self.objects = set()

    def add(self, kind, content):
        if (oid := object_id(kind, content)) not in self.objects:
            self.writer.whole(kind, content)
            self.objects.add(oid)
        return oid

    def commit(self, text, parents):
        blob = self.add(BLOB, text)
        folder = self.add(TREE, tree(("100644", b"file", blob)))
        root = self.add(TREE, tree(("40000", b"folder", folder)))
        oid = self.add(COMMIT, commit(root, parents))
        self.reached[oid] = {oid, root, folder, blob}.union(*map(self.reached.get, parents))
        return oid

    def readable(self, since_ms, values, present, oids, walk_s=60.0):
        """Returns what the jobs allow a reader, after as many of them as it takes."""
        context = JobContext(self.store.description())
        starts, verdicts = RefValues((1, 0, ReadablePast(since_ms)), values, present), {}
        while left := [oid for oid in oids if oid not in verdicts]:
            verdicts |= FindReached(starts, left, walk_s, resumes=True).run(context)
        return {oid for oid, is_reached in verdicts.items() if is_reached}


def test_second_reachability_check_does_not_reread_the_trees(tmp_path):
    history, line = History(tmp_path), []
    for number in range(100):
        line.append(history.commit(b"%d" % number, line[-1:]))
    history.commit(b"secret", line[-2:-1])
    history.store.add(history.writer.finish())
    secret = [object_id(BLOB, b"secret")]
    assert not history.readable(1, line[-2:-1], line[-2:-1], secret)

    with mock.patch.object(PackSet, "get", autospec=True, side_effect=PackSet.get) as get:
        assert not history.readable(2, line[-1:], line[-1:], secret)  # after another push

    assert get.call_count < 10


@pytest.mark.parametrize("walk_s", [0.0, 60.0])
@pytest.mark.parametrize("seed", range(10))
def test_user_can_read_only_objects_that_a_ref_reached_after_the_user_gained_access(
    tmp_path, seed, walk_s
):
    chance, history = random.Random(seed), History(tmp_path)
    for _ in range(30):
        parents = chance.sample(
            list(history.reached), min(len(history.reached), chance.randrange(3))
        )
        history.commit(b"%d" % chance.randrange(20), parents)  # some files come back
    history.store.add(history.writer.finish())
    commits, objects = list(history.reached), sorted(history.objects)

    moments = []  # the refs' values, which force pushes change at random
    for _ in range(12):
        moments.append(chance.sample(commits, 2))
        for since in (chance.randrange(len(moments)), len(moments) - 1):
            values = [oid for moment in moments[since:] for oid in moment]
            asked = chance.sample(objects, 10)
            expected = set(asked) & set().union(*map(history.reached.get, values))
            assert history.readable(since, values, moments[-1], asked, walk_s) == expected
