"""What is derived from a large pack is made by the node itself, after a push."""

import asyncio
import math
import subprocess
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from support.edge import edge_config, running_edge
from support.git import WorkTree
from support.waiting import eventually

from quorepo.rpc.edge.maintenance import derivation
from quorepo.rpc.edge.writes import push
from quorepo.storage.disk.layout import CHANGES_KIND, GroupLayout, derived_path
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import describe


def test_pushed_pack_gets_a_changes_table_per_repository_and_fetch_hits_are_counted(
    tmp_path: Path, work: WorkTree
) -> None:
    data = tmp_path / "node" / "data"
    data.parent.mkdir()
    for number in range(3):
        work.commit(f"commit {number}")
    with (
        mock.patch.object(derivation, "CHANGES_OBJECTS_MIN", 1),
        mock.patch.object(push, "CHANGES_OBJECTS_MIN", 1),
        running_edge(edge_config(data)) as server,
        server.running(server.edge.maintenance.derivation.job()),
    ):
        work.git("push", "--quiet", server.url("team/app"), "HEAD:refs/heads/main")
        done = server.edge.base.metrics.derivations.labels("done")
        eventually(lambda: done._value.get() == 1, what="a table was made")
        [table] = data.glob(f"groups/1/repositories/*/objects/info/quorepo-*.{CHANGES_KIND}")
        assert table.stat().st_size
        for name in ("one", "two"):
            work.git("clone", "--quiet", server.url("team/app"), str(tmp_path / name))
        answers = server.edge.base.metrics.answers
        assert answers.labels("built")._value.get() == 1
        assert answers.labels("hit")._value.get() == 1
        # The same pack in another repository: every repository has files of its own.
        work.git("push", "--quiet", server.url("team/fork"), "HEAD:refs/heads/main")
        eventually(lambda: done._value.get() == 2, what="a table of the fork was made")
        tables = list(data.glob(f"groups/1/repositories/*/objects/info/quorepo-*.{CHANGES_KIND}"))
        assert len(tables) == 2
        assert tables[0].name == tables[1].name


def test_changes_tables_of_a_busy_repository_are_built_only_once_pushes_pause(
    server, work, path, monkeypatch
):
    monkeypatch.setattr(derivation, "CHANGES_OBJECTS_MIN", 1)
    monkeypatch.setattr(derivation, "_BUSY_REVISIONS", 2)
    monkeypatch.setattr(derivation, "_PAUSE_S", math.inf)
    queue, waiting = server.edge.maintenance.derivation, []
    watch, watched = queue._watch_pause, []
    monkeypatch.setattr(queue, "_watch_pause", lambda *arguments: watched.append(arguments))

    async def check():
        view = await server.edge.replica.reads.open(path)
        queue.check(view)
        await asyncio.sleep(0)
        waiting.append(queue.waiting)

    for number in range(4):
        work.commit(f"commit {number}")
        work.git("push", "--quiet", server.url(path), "main")
        server.do(check())
    assert waiting == [1, 2, 2, 2]

    async def minute_ends():
        with mock.patch.multiple(derivation, CHANGES_OBJECTS_MIN=6, SMALL_CHANGES_OBJECTS_MIN=1):
            watch(watched[0][0], 0.0, None)
        await asyncio.sleep(0)

    server.do(minute_ends())
    assert queue.waiting == 2  # no pack is large

    monkeypatch.setattr(queue, "_watch_pause", watch)
    monkeypatch.setattr(derivation, "_QUIET_S", 0.01)
    server.loop.call_soon_threadsafe(watch, *watched[0])
    eventually(lambda: queue.waiting == 4, what="the packs that were put off are in the queue")


def test_existing_forks_share_one_hard_linked_changes_table(api, client, work, path, monkeypatch):
    server = api.under_test
    work.commit("enough objects for a table", {f"f{n}": b"%d" % n for n in range(70)})
    work.git("push", "--quiet", server.url(path), "main")
    forks = [f"{path}-{number}" for number in range(3)]
    for fork in forks:
        client.repositories.fork(path, fork)
    views = [server.do(server.edge.replica.reads.open(fork)) for fork in forks]

    monkeypatch.setattr(derivation, "CHANGES_OBJECTS_MIN", 1)
    with server.running(server.edge.maintenance.derivation.job()):
        for view in views:
            server.edge.maintenance.derivation.check(view)
        done = server.edge.base.metrics.derivations.labels("done")
        eventually(lambda: done._value.get() == 3, what="all forks have their tables")

    packs = [(view.repository_id, view.pack_digests[0]) for view in views]
    layout = views[0].layout
    tables = [derived_path(layout.pack_paths(*one)[0], one[1], CHANGES_KIND) for one in packs]
    assert len({table.stat().st_ino for table in tables}) == 1


def test_a_clone_shows_progress_while_its_worker_is_silent(tmp_path, work):
    """The worker waits until git has shown the line."""
    work.commit("one")
    with running_edge(edge_config(tmp_path / "data")) as server:
        work.git("push", "--quiet", server.url("team/app"), "HEAD:refs/heads/main")
        shown, run = threading.Event(), server.edge.pools.workers.run

        async def held(*arguments):
            await asyncio.to_thread(shown.wait, 60)
            return await run(*arguments)

        command = ["git", "clone", "--progress", server.url("team/app"), str(tmp_path / "clone")]
        with (
            mock.patch.object(server.edge.pools.workers, "run", held),
            subprocess.Popen(command, stderr=subprocess.PIPE) as clone,
        ):
            told = b""
            while b"remote: " not in told and (more := clone.stderr.read1()):
                told += more
            shown.set()
            clone.communicate()
    assert b"remote: Enumerating objects: 0" in told
    assert clone.returncode == 0


def test_small_packs_of_a_large_repository_get_changes_tables_in_batches(tmp_path):
    repository = describe(GroupLayout(tmp_path, 1), "0" * 32, [], ObjectFormat.SHA1)
    rows = []

    def add(objects):
        digest = bytes([len(rows)]) * 32
        rows.append(SimpleNamespace(digest=digest, object_count=objects))
        pack, _ = repository.layout.pack_paths(repository.repository_id, digest)
        pack.parent.mkdir(parents=True, exist_ok=True)
        pack.touch()
        return [digest[0] for digest in derivation.packs_without_tables(repository, rows)]

    def derive(*numbers):
        for digest in (rows[number].digest for number in numbers):
            pack, _ = repository.layout.pack_paths(repository.repository_id, digest)
            table = derived_path(pack, digest, CHANGES_KIND)
            table.parent.mkdir(exist_ok=True)
            table.touch()

    assert add(1500) == []  # the repository is small
    assert add(2000) == [0, 1]
    derive(0, 1)
    assert add(300) == []
    assert add(63) == []
    assert add(100) == [2, 4]
