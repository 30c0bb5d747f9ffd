"""No replica believes a replacement pack: checked before it is acknowledged or logged."""

import asyncio
import contextlib
import gc
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from support.core_parts import pack_gate
from support.jobs import run_job
from support.peer_nodes import Node
from support.repositories.merging import prune_job
from support.repositories.packing import PackStore, PackWriter, commit, object_id, tree
from support.state.state_log import Log, transaction
from support.waiting import eventually

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.packs import replacements
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.gate import StagedPackGate, pack_needs
from quorepo.cluster.packs.replacements import ReplacementChecks, replacement_of
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.layout import retire_repository
from quorepo.storage.errors import CorruptPack, DamagedPack, InvalidArgument, Unavailable
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance.consolidate import merge_packs
from quorepo.storage.maintenance.maintenance_plan import RewriteLimit
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.verify.ingest import IngestResult

GROUP = 1


class Observed:
    def __init__(self) -> None:
        self.outcomes: list[str] = []

    def replacement_checked(self, outcome: str, seconds: float) -> None:
        self.outcomes.append(outcome)


class NoFetcher:
    async def fetch(self, peers: Any, header: peer_pb2.PackHeader) -> None:
        raise Unavailable("nobody has it")


class Setup:
    """A node's disk with three pushed packs, and what checks replacements of them."""

    def __init__(self, data_dir: Path) -> None:
        self.packs = PackStore(data_dir)
        self.heads = []
        for number in range(3):
            writer = PackWriter()
            blob = b"content %d" % number
            writer.whole(BLOB, blob)
            root = tree(("100644", b"file", object_id(BLOB, blob)))
            writer.whole(TREE, root)
            head = commit(object_id(TREE, root))
            writer.whole(COMMIT, head)
            self.packs.add(writer.finish())
            self.heads.append(object_id(COMMIT, head))
        self.layout = self.packs.layout
        self.digests = list(self.packs.digests)
        self.held = DurablePacks.scan({GROUP: self.layout})
        self.observed = Observed()
        self.cold = None
        self.votes = True
        self.checks = ReplacementChecks(
            {GROUP: self.layout}, self.held, StorageLimits(), self.observed,
            cold=lambda: self.cold, votes=lambda group: self.votes,
        )  # fmt: skip

    def merged(self, digests: list[bytes] | None = None) -> IngestResult:
        chosen = PackCache().open(
            self.layout, self.packs.repository_id, digests or self.digests, self.packs.object_format
        )
        result = merge_packs(chosen, self.layout.new_upload(), self.layout, lambda _: None)
        assert result is not None
        self.held.add(GROUP, result.digest)
        return result

    def command(
        self, result: IngestResult, removed: list[bytes] | None = None, prune_at: int | None = None
    ) -> log_pb2.Command:
        command = log_pb2.Command(version=1, request_id=b"r" * 16, first_seen_ms=1, actor="a")
        body = command.replace_packs if prune_at is None else command.prune
        body.repository_id = self.packs.repository_id
        body.object_format = log_pb2.OBJECT_FORMAT_SHA1
        body.removed.extend(self.digests if removed is None else removed)
        body.added.append(addition(result))
        if prune_at is not None:
            command.prune.computed_from = prune_at
            command.prune.unreachable_before_ms = 1 << 60
        return command


def addition(result: IngestResult) -> log_pb2.PackAddition:
    return log_pb2.PackAddition(
        digest=result.digest,
        index_digest=result.index_digest,
        pack_bytes=result.pack_bytes,
        index_bytes=result.index_bytes,
        object_count=result.object_count,
        encoding=log_pb2.PACK_ENCODING_FILE,
    )


@pytest.fixture
def setup(tmp_path: Path) -> Setup:
    return Setup(tmp_path / "data")


def gate_of(setup: Setup, arrived: asyncio.Event) -> StagedPackGate:
    return pack_gate(
        setup.held, NoFetcher(), asyncio.get_running_loop(), lambda *_: [],
        checks=setup.checks, packs_arrived=lambda group: arrived.set(),
    )  # fmt: skip


async def test_long_repack_check_refreshes_the_new_packs_mtime_so_that_the_sweep_keeps_it(
    setup: Setup, monkeypatch
) -> None:
    """Otherwise the sweep takes the pack while the other replicas check it."""
    monkeypatch.setattr(replacements, "SHORT", RewriteLimit(0))
    result = setup.merged()
    staged, index = setup.layout.quarantine_paths(result.digest)
    os.utime(staged, (1, 1))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(setup.checks.close)
        await setup.checks.check(GROUP, setup.command(result).replace_packs, ahead=True)
    assert staged.stat().st_mtime > index.stat().st_mtime


@pytest.mark.parametrize(("error", "tracebacks"), [(Unavailable, 0), (ValueError, 1)])
async def test_repack_check_failing_after_its_caller_cancelled_logs_a_traceback_only_for_a_bug(
    setup, monkeypatch, caplog, error, tracebacks
):
    ended = asyncio.Event()

    async def fail_without_a_caller(*_):
        asyncio.current_task().add_done_callback(lambda _: ended.set())
        caller.cancel()
        await asyncio.wait([caller])
        raise error("the pack went")

    monkeypatch.setattr(setup.checks, "_compare", fail_without_a_caller)
    body = setup.command(setup.merged()).replace_packs
    caller = asyncio.create_task(setup.checks.check(GROUP, body))
    await ended.wait()
    await setup.checks.close()
    caller = None
    gc.collect()  # asyncio reports a task when it is freed
    assert caplog.text.count(f"{error.__name__}: the pack went") == tracebacks


async def test_replacement_entry_is_accepted_once_its_pack_is_verified(setup: Setup) -> None:
    arrived = asyncio.Event()
    gate = gate_of(setup, arrived)
    data = setup.command(setup.merged()).SerializeToString()
    needs = gate.missing(GROUP, data)
    assert len(needs) == 1
    gate.want(GROUP, needs, "n2@d")  # nothing is to be fetched
    gate.missing(GROUP, data)
    async with asyncio.timeout(30):
        await arrived.wait()
    assert gate.missing(GROUP, data) == ()
    assert setup.observed.outcomes == ["passed"]
    await gate.close()
    await setup.checks.close()


class SlowFetcher:
    """Brings a pack once it is let."""

    def __init__(self, setup: Setup) -> None:
        self._held = setup.held
        self.let = asyncio.Event()

    async def fetch(self, peers: Any, header: peer_pb2.PackHeader) -> None:
        await self.let.wait()
        self._held.add(header.group, header.digest)


async def test_repack_entry_behind_an_entry_that_waits_for_a_pack_is_checked_only_once(
    setup: Setup,
) -> None:
    """It was looked at early, judged by the packs that were there, and judged again at its turn."""
    fetcher, arrived = SlowFetcher(setup), asyncio.Event()
    gate = pack_gate(
        setup.held, fetcher, asyncio.get_running_loop(), lambda *_: [],
        checks=setup.checks, packs_arrived=lambda group: arrived.set(),
    )  # fmt: skip
    data = setup.command(setup.merged()).SerializeToString()
    setup.held.discard(GROUP, setup.digests[0])
    addition = log_pb2.PackAddition(digest=setup.digests[0], index_digest=bytes(32))
    waiting = log_pb2.Command(transaction=transaction(packs=[addition]))
    gate.want(GROUP, pack_needs(waiting), "n2@d")
    assert gate.missing(GROUP, data), "looked ahead"
    for _ in range(5):  # whatever it set off has begun
        await asyncio.sleep(0)
    fetcher.let.set()
    async with asyncio.timeout(30):
        await arrived.wait()
        arrived.clear()
        assert gate.missing(GROUP, data), "its turn"
        await arrived.wait()
    assert gate.missing(GROUP, data) == ()
    assert setup.observed.outcomes == ["passed"]
    await gate.close()
    await setup.checks.close()


async def test_repack_whose_new_pack_lacks_objects_is_never_accepted(setup: Setup) -> None:
    gate = gate_of(setup, asyncio.Event())
    command = setup.command(setup.merged(setup.digests[:2]))  # claims to replace all three
    data = command.SerializeToString()
    assert gate.missing(GROUP, data)
    with pytest.raises(CorruptPack, match="lacks object"):
        await setup.checks.check(GROUP, command.replace_packs)
    assert gate.missing(GROUP, data)
    assert "passed" not in setup.observed.outcomes
    await gate.close()
    await setup.checks.close()


async def test_repack_check_raises_unavailable_if_the_old_packs_vanish_meanwhile(
    setup: Setup,
) -> None:
    """Another replacement overtook this one, and the sweep removed its packs. `repo prune` failed
    with "a replica refuses the new pack"."""
    command = setup.command(setup.merged())
    check = asyncio.create_task(setup.checks.check(GROUP, command.replace_packs, ahead=True))
    await asyncio.sleep(0)  # it has looked for what is here
    setup.held.discard(GROUP, setup.digests[0])
    for path in setup.layout.pack_paths(setup.packs.repository_id, setup.digests[0]):
        path.unlink()
    with pytest.raises(Unavailable):
        await check
    assert setup.observed.outcomes == ["too-early"]
    await setup.checks.close()


async def test_repack_check_raises_unavailable_if_a_local_pack_index_is_damaged(
    setup: Setup,
) -> None:
    """It can't judge now, and `repo optimize` failed although the others could."""
    result = setup.merged()
    command = setup.command(result)
    _, index = setup.layout.pack_paths(setup.packs.repository_id, setup.digests[0])
    good = index.read_bytes()
    for damaged in (good[:30], b""):
        index.write_bytes(damaged)
        with pytest.raises(Unavailable):
            await setup.checks.check_staged(header_of(result, command))
    index.write_bytes(good)
    await setup.checks.check_staged(header_of(result, command))
    await setup.checks.close()


async def test_repack_check_raises_unavailable_if_the_new_pack_is_missing(setup: Setup) -> None:
    result = setup.merged()
    setup.layout.quarantine_paths(result.digest)[0].unlink()
    with pytest.raises(Unavailable, match="is not on this node"):
        await setup.checks.check_staged(header_of(result, setup.command(result)))
    await setup.checks.close()


async def test_repack_of_a_deleted_repository_passes_its_check(setup: Setup) -> None:
    """A node that had applied the deletion, and had not seen the replacement before, did not let it
    into its log until the retention of deleted repositories was over. `repo optimize` was refused
    where a node had not applied an undeletion yet."""
    body = setup.command(setup.merged()).replace_packs
    retire_repository(setup.layout, setup.packs.repository_id)
    await setup.checks.check(GROUP, body)
    assert setup.checks.passed(GROUP, body)
    await setup.checks.close()


async def test_missing_replacement_pack_is_fetched_before_its_check(setup: Setup) -> None:
    gate = gate_of(setup, asyncio.Event())
    result = setup.merged()
    setup.held.discard(GROUP, result.digest)
    command = setup.command(result)
    assert list(gate.missing(GROUP, command.SerializeToString())) == pack_needs(command)
    assert setup.observed.outcomes == []
    await setup.checks.close()


async def test_concurrent_checks_of_the_same_repack_run_only_once(setup: Setup) -> None:
    body = setup.command(setup.merged()).replace_packs
    await asyncio.gather(*(setup.checks.check(GROUP, body) for _ in range(5)))
    await setup.checks.check(GROUP, body)
    assert setup.observed.outcomes == ["passed"]
    await setup.checks.close()


async def test_replacement_of_an_unknown_pack_does_not_block_the_log(setup: Setup) -> None:
    """What this node does not hold is not in the set, and apply will refuse the entry."""
    command = setup.command(setup.merged(), [*setup.digests, b"x" * 32])
    await setup.checks.check(GROUP, command.replace_packs)
    assert setup.checks.passed(GROUP, command.replace_packs)
    # Should it be held after all, that verdict is worth nothing.
    setup.held.add(GROUP, b"x" * 32)
    assert not setup.checks.passed(GROUP, command.replace_packs)
    await setup.checks.close()


def header_of(result: IngestResult, command: log_pb2.Command) -> peer_pb2.PackHeader:
    return peer_pb2.PackHeader(
        group=GROUP,
        digest=result.digest,
        index_digest=result.index_digest,
        pack_bytes=result.pack_bytes,
        index_bytes=result.index_bytes,
        replacement=command.SerializeToString(),
    )


async def test_staged_repack_is_acknowledged_only_if_its_pack_is_complete_and_matches_its_command(
    setup: Setup,
) -> None:
    result = setup.merged()
    await setup.checks.check_staged(header_of(result, setup.command(result)))
    wrong = setup.merged(setup.digests[:2])
    with pytest.raises(InvalidArgument, match="lacks object"):
        await setup.checks.check_staged(header_of(wrong, setup.command(wrong)))
    with pytest.raises(InvalidArgument, match="by this one"):
        await setup.checks.check_staged(header_of(result, setup.command(wrong)))
    early = setup.command(result, [*setup.digests, b"x" * 32])
    with pytest.raises(Unavailable, match="not reached this node"):
        await setup.checks.check_staged(header_of(result, early))
    garbage = header_of(result, setup.command(result))
    garbage.replacement = b"\xff\xff"
    with pytest.raises(InvalidArgument):
        await setup.checks.check_staged(garbage)
    await setup.checks.close()


async def test_prune_passes_only_if_its_pack_matches_what_the_refs_reach_at_its_revision(
    setup: Setup,
) -> None:
    log = Log(GROUP)
    store = StateStore.open(setup.layout)
    try:
        updates = [
            log_pb2.RefUpdate(name=b"refs/heads/%d" % n, new_oid=setup.heads[n]) for n in range(2)
        ]
        packs = [
            log_pb2.PackAddition(
                digest=digest, index_digest=digest, encoding=log_pb2.PACK_ENCODING_FILE
            )
            for digest in setup.digests
        ]
        repository_id = setup.packs.repository_id
        log.command(transaction(*updates, packs=packs, repository_id=repository_id))
        store.apply_batch(log.entries, DiskActions(setup.layout))
        right = setup.merged(setup.digests[:2])
        too_much = setup.merged()
        early = setup.command(right, prune_at=2).prune
        with pytest.raises(Unavailable, match="revision 2"):
            await setup.checks.check(GROUP, early)
        assert not setup.checks.passed(GROUP, early)
        await setup.checks.check(GROUP, setup.command(right, prune_at=1).prune)
        with pytest.raises(CorruptPack, match="keeps object"):
            await setup.checks.check(GROUP, setup.command(too_much, prune_at=1).prune)
        # Beyond its revision apply refuses it, whatever it holds.
        await setup.checks.check(GROUP, setup.command(too_much, prune_at=0).prune)
        assert setup.observed.outcomes == ["too-early", "passed", "refused", "stale"]
    finally:
        store.close()
        await setup.checks.close()


class Refs:
    """The state of the setup's repository, and what moves its refs."""

    def __init__(self, setup: Setup) -> None:
        self._setup, self._log = setup, Log(GROUP)
        self.store = StateStore.open(setup.layout)

    def move(self, *names: tuple[str, bytes], packs: list[bytes] | None = None) -> None:
        """One transaction: refs by name and new value, packs by digest."""
        updates = [
            log_pb2.RefUpdate(name=f"refs/heads/{name}".encode(), new_oid=oid, any_old=True)
            for name, oid in names
        ]
        additions = [
            log_pb2.PackAddition(
                digest=digest, index_digest=digest, encoding=log_pb2.PACK_ENCODING_FILE
            )
            for digest in packs or []
        ]
        self._log.command(
            transaction(*updates, packs=additions, repository_id=self._setup.packs.repository_id)
        )
        self.store.apply_batch(self._log.entries[-1:], DiskActions(self._setup.layout))


async def test_prune_that_failed_its_check_may_be_appended_once_a_later_push_makes_it_stale(
    setup: Setup, monkeypatch
) -> None:
    """The leader lets an overtaken prune into the log, and a follower may check it before it has
    applied that push."""
    monkeypatch.setattr("quorepo.cluster.packs.gate._REFUSED_INTERVAL_S", 3600)
    refs = Refs(setup)
    gate = gate_of(setup, asyncio.Event())
    try:
        refs.move(("a", setup.heads[0]), ("revived", setup.heads[2]), packs=setup.digests)
        data = setup.command(setup.merged(setup.digests[:1]), prune_at=1).SerializeToString()
        assert gate.missing(GROUP, data)
        await asyncio.to_thread(eventually, lambda: setup.observed.outcomes == ["refused"])
        assert gate.missing(GROUP, data)

        refs.move(("b", setup.heads[0]))
        await asyncio.to_thread(eventually, lambda: not gate.missing(GROUP, data))
        assert setup.observed.outcomes == ["refused", "stale"]
    finally:
        await gate.close()
        await setup.checks.close()
        refs.store.close()


async def test_prune_is_checked_fully_once_and_then_incrementally(setup: Setup) -> None:
    refs = Refs(setup)
    checks, outcomes = setup.checks, setup.observed.outcomes
    try:
        refs.move(("a", setup.heads[0]), ("b", setup.heads[1]), packs=setup.digests)
        right = setup.merged(setup.digests[:2])
        refs.move(("c", setup.heads[0]))
        # It is beyond the revision of the command, and does the work all the same.
        await checks.check(GROUP, setup.command(right, prune_at=1).prune, ahead=True)
        # Without a file of the old packs the whole check could not be made again.
        for digest in setup.digests:
            pack, _ = setup.layout.pack_paths(setup.packs.repository_id, digest)
            pack.unlink()
        await checks.check(GROUP, setup.command(right, prune_at=2).prune)
        refs.move(("c", setup.heads[1]))
        await checks.check(GROUP, setup.command(right, prune_at=3).prune)
        assert outcomes == ["passed"] * 3
        # What is dropped is needed again: by a ref of now, and by one that was there since.
        refs.move(("c", setup.heads[2]))
        with pytest.raises(CorruptPack, match="needed again"):
            await checks.check(GROUP, setup.command(right, prune_at=4).prune)
        refs.move(("c", setup.heads[0]))
        with pytest.raises(CorruptPack, match="needed again"):
            await checks.check(GROUP, setup.command(right, prune_at=5).prune)
        # Beyond its revision nobody has to say so: apply refuses it.
        await checks.check(GROUP, setup.command(right, prune_at=4).prune, ahead=True)
        assert outcomes[3:] == ["refused", "refused", "stale"]
    finally:
        refs.store.close()
        await checks.close()


async def test_check_request_for_a_prune_without_a_new_pack_must_name_a_pack_that_it_removes(
    setup: Setup,
) -> None:
    refs = Refs(setup)
    try:
        refs.move(("a", setup.heads[0]), packs=setup.digests)
        command = setup.command(setup.merged(), setup.digests[1:], prune_at=1)
        del command.prune.added[:]
        header = peer_pb2.PackHeader(
            group=GROUP, digest=setup.digests[1], replacement=command.SerializeToString()
        )
        await setup.checks.check_staged(header)
        assert setup.checks.passed(GROUP, command.prune)
        header.digest = setup.digests[0]
        with pytest.raises(InvalidArgument, match="by this one"):
            await setup.checks.check_staged(header)
    finally:
        refs.store.close()
        await setup.checks.close()


async def test_logged_prune_is_accepted_although_a_pack_that_it_removes_is_damaged(
    setup: Setup,
) -> None:
    """A scrub found it, and no copy came. The others checked the prune: the log goes on here."""
    refs, checks, store = Refs(setup), setup.checks, setup.packs
    try:
        root = object_id(TREE, tree(("100644", b"file", object_id(BLOB, b"content 0"))))
        live, dead = commit(root, [setup.heads[0]]), commit(root, [setup.heads[1]])
        writer = PackWriter()
        writer.whole(COMMIT, live)
        writer.whole(COMMIT, dead)  # leads to what goes with another pack
        damaged = store.add(writer.finish()).digest
        tips = [object_id(COMMIT, live), setup.heads[2]]
        refs.move(("a", tips[0]), ("b", tips[1]), packs=store.digests)
        built = run_job(prune_job(store, tips, []), store.description())
        result = built.pack
        removed = sorted(built.removed)
        assert set(removed) == {setup.digests[1], damaged}
        setup.held.add(GROUP, result.digest)
        right = setup.command(result, removed, prune_at=1)
        pack, _ = setup.layout.pack_paths(store.repository_id, damaged)
        pack.write_bytes(bytes(pack.stat().st_size))
        setup.held.discard(GROUP, damaged)

        await checks.check(GROUP, right.prune)
        assert gate_of(setup, asyncio.Event()).missing(GROUP, right.SerializeToString()) == ()
        # Before it is in a log nobody counts on a replica that could compare only a part.
        with pytest.raises(Unavailable, match="not reached this node"):
            await checks.check(GROUP, right.prune, ahead=True)
        with pytest.raises(Unavailable, match="not reached this node"):
            await checks.check_staged(header_of(result, right))
        # What a ref needs is missed all the same, although only the damaged pack had it.
        del right.prune.added[:]
        with pytest.raises(DamagedPack, match=f"{tips[0].hex()} is referred to and not stored"):
            await checks.check(GROUP, right.prune)
        assert not checks.passed(GROUP, right.prune)
    finally:
        refs.store.close()
        await checks.close()


@pytest.mark.parametrize("prune_at", [None, 1])
async def test_node_does_not_approve_the_replacement_of_a_pack_that_it_lacks(
    setup: Setup, prune_at: int | None
) -> None:
    """Not the node that built it either: a merge of a damaged pack may have lost objects."""
    command = setup.command(setup.merged(), prune_at=prune_at)
    setup.held.discard(GROUP, setup.digests[0])
    body = replacement_of(command)
    assert body is not None
    with pytest.raises(Unavailable, match="not reached this node"):
        await setup.checks.check(GROUP, body, ahead=True)
    await setup.checks.close()


async def test_peer_stages_a_repacked_pack_only_if_it_matches_the_packs_that_it_replaces(
    tmp_path: Path, setup: Setup
) -> None:
    source, target = Node(tmp_path, "n1"), Node(tmp_path, "n2")
    result = setup.merged()
    for path in setup.layout.quarantine_paths(result.digest):
        (source.layout.quarantine / path.name).write_bytes(path.read_bytes())
    await source.receiver.adopt(header_of(result, setup.command(result)))
    await source.start()
    await target.start()
    try:
        header = header_of(result, setup.command(result))
        with pytest.raises(InvalidArgument, match="takes no packs that replace"):
            await source.sender.stage(target.peer, header)
        target.receiver.check_replacement = setup.checks.check_staged
        await source.sender.stage(target.peer, header)
        assert setup.observed.outcomes == ["passed"]
        header.replacement = setup.command(result, setup.digests[:2]).SerializeToString()
        with pytest.raises(InvalidArgument, match="does not replace"):
            await source.sender.stage(target.peer, header)
    finally:
        await source.stop()
        await target.stop()
        await setup.checks.close()


async def test_checks_of_small_repacks_share_one_process_and_do_not_wait_for_a_long_check(
    setup: Setup,
) -> None:
    checks = setup.checks
    try:
        async with checks._one_at_a_time:
            pools = []
            for digests in (setup.digests[:2], setup.digests[1:]):
                body = setup.command(setup.merged(digests), digests).replace_packs
                await asyncio.wait_for(checks.check(GROUP, body), 60)
                pools.append(checks._short_merges._pool)
        assert setup.observed.outcomes == ["passed", "passed"]
        assert pools[0] is pools[1] is not None
    finally:
        await checks.close()


class Cold:
    """A tier that has all packs of a repository, and none of them is on this disk."""

    def __init__(self) -> None:
        self.is_here = False
        self.problem = ""

    @contextlib.asynccontextmanager
    async def for_check(self, *_: object, is_whole: bool, may_load: bool) -> AsyncIterator[bool]:
        if may_load and self.problem:
            raise Unavailable(self.problem)
        self.is_here |= may_load
        yield self.is_here


@pytest.mark.parametrize("prune_at", [None, 1])
async def test_replacement_of_evicted_packs_enters_the_log_without_waiting_for_the_tier(
    setup: Setup, prune_at: int | None
) -> None:
    setup.cold = cold = Cold()
    cold.problem = "the store is down"
    arrived = asyncio.Event()
    gate = gate_of(setup, arrived)
    data = setup.command(setup.merged(), prune_at=prune_at).SerializeToString()
    assert gate.missing(GROUP, data)
    await asyncio.wait_for(arrived.wait(), 30)
    assert (gate.missing(GROUP, data), setup.observed.outcomes) == ((), ["evicted"])
    await setup.checks.close()


async def test_only_a_voter_loads_evicted_packs_to_check_a_repack_and_it_refuses_a_wrong_one(
    setup: Setup,
) -> None:
    checks, wrong = setup.checks, setup.command(setup.merged(setup.digests[:2])).replace_packs
    setup.cold = cold = Cold()
    await checks.check(GROUP, wrong, at_gate=True)
    setup.votes = False
    with pytest.raises(Unavailable, match="learner"):
        await checks.check(GROUP, wrong, ahead=True)
    assert not cold.is_here
    setup.votes = True
    with pytest.raises(CorruptPack):
        await checks.check(GROUP, wrong, ahead=True)
    right = setup.command(setup.merged()).replace_packs
    await checks.check(GROUP, right, ahead=True)
    setup.held.discard(GROUP, setup.digests[0])
    assert checks.passed(GROUP, right), "an eviction does not void the verdict"
    await checks.close()
