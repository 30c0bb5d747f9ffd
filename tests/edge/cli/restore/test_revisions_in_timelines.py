"""`before:REVISION` in an archive with two timelines, or with shared entries."""

from contextlib import ExitStack

import pytest
from support.backup.archived_cluster import ArchivedCluster
from support.backup.archives import ArchivedGroup
from support.state.state_log import REPOSITORY, update

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.unpacking import fetch_packs, plan_packs
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.cli.restore.selection import Selection
from quorepo.types import Revision


@pytest.mark.parametrize(
    ("before", "found"), [((1, 2), (1, 1)), ((2, 2), (1, 1)), ((2, 3), (2, 2))]
)
def test_revision_is_looked_up_in_the_timeline_that_contains_it(tmp_path, before, found):
    archive = Archive.open(str(tmp_path / "archive"), create=True)
    directory, storage = (ArchivedGroup(archive, tmp_path / str(n), n) for n in (0, 1))
    directory.apply(log_pb2.ReservePath(path="app", repository_id=REPOSITORY, group=1))
    for number in (1, 2):
        storage.push(update("refs/heads/main", number, any_old=True))
    for group in (directory, storage):
        group.write_segment()
        group.apply(log_pb2.BeginTimeline(number=2, cause="restore"))
        group.archived = ArchivedLog(archive, 2, group.archived.group)
        group.chain = Chain(group.archived, group.places)
        group.chain.skip_to(len(group.log.entries))
        group.write_base()
    storage.push(update("refs/heads/main", 3, any_old=True))
    storage.write_segment()
    wanted = Selection("app", None, is_below=False, at=Revision(*before), timeline=None)
    with directory, storage, ExitStack() as stack:
        (former,) = wanted.find(archive, tmp_path, stack)
    assert (former.row.incarnation, former.row.counter) == found


def test_restore_inside_a_batched_log_entry_has_the_earlier_pushes_and_their_pack(tmp_path):
    archive = Archive.open(str(tmp_path / "archive"), create=True)
    with ExitStack() as stack:
        site = ArchivedCluster(archive, tmp_path / "archive", tmp_path / "disk")
        stack.callback(site.close)
        site.push_together("app", b"stale", b"a", b"b", refused=[b"stale"])
        site.base()
        site.push_together("app", b"c", b"late", b"d", b"e", refused=[b"late"])
        for counter, tags in enumerate(["a", "ab", "abc", "abcd"], 2):
            wanted = Selection("app", None, is_below=False, at=Revision(1, counter), timeline=None)
            (former,) = wanted.find(archive, tmp_path, stack)
            assert list(former.refs()) == [f"refs/tags/{tag}".encode() for tag in tags]
            fetched = fetch_packs(former.group.log, plan_packs(former.group), tmp_path)
            assert [one.fault for one in fetched] == [""] * (1 + ("c" in tags))
        assert not site.verify().findings
