"""A core without Raft: one node, real state stores and checks of packs that replace others, and the
failures that a test asks for."""

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.core_calls import BEHIND
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.replacements import ReplacementChecks, replacement_of
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.core_client.client import Position, UploadRequest
from quorepo.rpc.edge.core_client.rejections import NeededAgain, check_result, check_result_for
from quorepo.rpc.edge.request.origin import Origin
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import store_lfs_files
from quorepo.storage.errors import CorruptPack, OutcomeUnknown, Rejected, Unavailable
from quorepo.storage.limits import StorageLimits
from support.fake_tier import EVICTS, FakeTier
from support.state.prepared_states import create_state


class _OnDisk(DurablePacks):
    """Looks at the folders each time: nobody tells this core of packs."""

    def __init__(self, layouts: Mapping[int, GroupLayout]) -> None:
        super().__init__()
        self._layouts = layouts

    def has(self, group: int, digest: bytes, repository_id: str = "") -> bool:
        return digest in packs_anywhere(self._layouts[group])


class _Outcomes:
    """What checks came to, in order."""

    def __init__(self) -> None:
        self.outcomes: list[str] = []

    def replacement_checked(self, outcome: str, seconds: float) -> None:
        self.outcomes.append(outcome)


class _UnsyncedActions(DiskActions):
    """Never syncs inline packs, because a fake core has no journal to compact."""

    def sync(self) -> None:
        pass


@functools.cache
def _first_entry(level: int) -> Entry:
    """Raises the level as a first leader does, but in 1970: tests may begin in the past."""
    command = Origin.of_node("node:n1", clock_ms=lambda: 1).command()
    command.raise_level.level = level
    data = command.SerializeToString()
    return Entry(group=0, index=1, term=1, time_ms=1, kind="command", data=data)


class FakeCore:
    """Replaces `quorepo.rpc.edge.core_client.client.Core`; every command is applied at once, in
    order.

    `has_leader`: False makes everything but status certainly fail.
    `is_fit`: without a leader, git clients may have what is here.
    `draining`: an operator wants no more pushes on this node.
    `answers_lost`: so many of the next transactions are applied, but their outcome is not told.
    `transactions_lost`: so many of the next ones are not applied, and their outcome is not told.
    `results`: given instead of applying the next transactions.
    `hold`: while set, transactions wait before they are applied.
    `before_replacement`: awaited before a pack that is to replace others is copied.
    `before_prune`: awaited before a prune is ordered.
    `newcomers`: nodes that wait to be added, by name.
    `ahead_ms`: how far the leader's clock, and so log time, is ahead of this machine's.
    """

    first_level = LEVEL  # of a new state; `support.levels.starting_at` changes it

    def __init__(self, data_dir: Path) -> None:
        self.has_leader = True
        self.condition: core_pb2.CoreCondition | None = None
        self.draining = False
        self.is_fit = False
        self.answers_lost = 0
        self.transactions_lost = 0
        self.results: list[log_pb2.Result] = []
        self.hold: asyncio.Event | None = None
        self.holding = asyncio.Event()
        self.before_replacement: Callable[[], Awaitable[None]] | None = None
        self.before_prune: Callable[[], Awaitable[None]] | None = None
        self.ahead_ms = 0
        self.newcomers: dict[str, core_pb2.IdentifyNodeResponse] = {}
        self.read_indexes = 0
        self.lag = None  # what a partial read finds missing
        self._access = core_pb2.CoreAccess()
        self.commands: list[log_pb2.Command] = []
        self.entries: list[Entry] = []
        self.replicated: list[log_pb2.PackAddition] = []
        self._layouts = {group: GroupLayout(data_dir, group) for group in (0, 1)}
        if not self._layouts[0].state_name.exists():
            self.entries.append(_first_entry(self.first_level))
            (result,) = create_state(self._layouts[0], self.entries)
            check_result(result)
            create_state(self._layouts[1])
        self._stores = {g: StateStore.open(layout) for g, layout in self._layouts.items()}
        self.tier = FakeTier(data_dir)
        self.load, self.renew_leases = self.tier.load, self.tier.renew_leases
        self.evict, self.claim_tier, self.store = self.tier.evict, self.tier.claim, self.tier.store
        self.checked = _Outcomes()
        self._checks = ReplacementChecks(
            self._layouts,
            _OnDisk(self._layouts),
            StorageLimits(),
            self.checked,
            cold=lambda: None,
            votes=lambda group: True,
        )

    async def close(self) -> None:
        await self._checks.close()
        for store in self._stores.values():
            store.close()

    async def propose(
        self, group: int, command: log_pb2.Command, timeout_s: float
    ) -> log_pb2.Result:
        if not self.has_leader:
            raise Unavailable("no leader", next_step="try again")
        self.commands.append(command)
        if (body := replacement_of(command)) is not None:
            if self.before_prune is not None and isinstance(body, log_pb2.Prune):
                await self.before_prune()
            if EVICTS:  # as a voter does at its gate
                await self.tier.bring_back(core_pb2.LoadRequest(repository_id=body.repository_id))
            try:
                await self._checks.check(group, body)
            except CorruptPack as error:
                raise NeededAgain(str(error)) from error
        is_transaction = command.WhichOneof("kind") in ("transaction", "shared_entry")
        if is_transaction and self.results:
            return check_result(self.results.pop(0))
        if is_transaction and self.hold is not None:
            self.holding.set()
            await self.hold.wait()
        if is_transaction and self.transactions_lost:
            self.transactions_lost -= 1
            raise OutcomeUnknown("the outcome is not known: leader-changed")
        result = self.apply(group, command)
        if is_transaction and self.answers_lost:
            self.answers_lost -= 1
            raise OutcomeUnknown("the outcome is not known: leader-changed")
        return check_result_for(command, result)

    def apply(self, group: int, command: log_pb2.Command) -> log_pb2.Result:
        result = self._apply(group, "command", command.SerializeToString(deterministic=True))
        assert result is not None
        return result

    def configure(self, configuration: log_pb2.Configuration) -> None:
        """Comes into force in every group."""
        for group in self._stores:
            self._apply(group, "configuration", configuration.SerializeToString())

    def _apply(
        self, group: int, kind: Literal["command", "configuration"], data: bytes
    ) -> log_pb2.Result | None:
        store = self._stores[group]
        entry = Entry(
            group=group,
            index=store.applied_index + 1,
            term=1,
            time_ms=time.time_ns() // 1_000_000 + self.ahead_ms,
            kind=kind,
            data=data,
        )
        actions = _UnsyncedActions(self._layouts[group], on_lost=self.tier.has_pack)
        (result,) = store.apply_batch([entry], actions)
        self.entries.append(entry)
        return result

    async def read_index(
        self, groups: Sequence[int], timeout_s: float, partial: bool = False
    ) -> Mapping[int, Position]:
        self.read_indexes += 1
        if not self.has_leader:
            raise Unavailable("group 0 has no leader that a majority confirms")
        if self.lag and not partial and 1 in groups:
            raise Unavailable(BEHIND)
        return {
            g: Position(g, s.generation, s.applied_index, self.lag if g else None)
            for g, s in self._stores.items()
        }

    async def identify_node(
        self, node: str, peer_address: str, timeout_s: float
    ) -> core_pb2.IdentifyNodeResponse:
        return self.newcomers.get(
            node, core_pb2.IdentifyNodeResponse(node=node, problem="does not answer")
        )

    async def verify(self, start: bool, timeout_s: float) -> core_pb2.CoreVerifyResponse:
        return core_pb2.CoreVerifyResponse()

    async def transfer_leader(
        self, group: int, to_node: str, timeout_s: float
    ) -> core_pb2.CoreTransferResponse:
        return core_pb2.CoreTransferResponse(problem="this core has no other")

    async def replicate_pack(
        self,
        group: int,
        repository_id: str,
        pack: log_pb2.PackAddition,
        timeout_s: float,
        replacement: log_pb2.Command | None = None,
    ) -> Sequence[str]:
        if not self.has_leader:
            raise Unavailable("the pack is on 1 of 3 replicas and no leader is known")
        if replacement is not None and self.before_replacement is not None:
            await self.before_replacement()
        body = None if replacement is None else replacement_of(replacement)
        if body is not None:
            try:
                await self._checks.check(group, body, ahead=True)
            except CorruptPack as error:
                raise Rejected(f"{error}; nothing was changed") from error
        self.replicated.append(pack)
        return ("n1",)

    async def replicate_upload(self, request: UploadRequest, timeout_s: float) -> None:
        if not self.has_leader:
            raise Unavailable("the LFS file is on 1 of 3 replicas and no leader is known")
        if isinstance(request, core_pb2.ReplicateLfsFilesRequest):
            contents = {file.oid: file.content for file in request.files}
            store_lfs_files(self._layouts[request.group], contents)

    async def status(
        self,
        timeout_s: float = 5.0,
        *,
        this_node_only: bool = False,
        file_user: str = "",
        backup_request: object = None,
    ) -> core_pb2.CoreStatus:
        role = "leader" if self.has_leader else "follower"
        groups = [core_pb2.CoreGroupStatus(group=group, role=role) for group in self._stores]
        return core_pb2.CoreStatus(
            node="n1",
            ready=self.has_leader,
            phase="serving",
            groups=groups,
            draining=self.draining,
            serves_without_majority=self.is_fit and not self.has_leader,
            access=self._access,
            condition=self.condition,
        )

    async def report_access(self, request: core_pb2.ReportAccessRequest, timeout_s: float) -> None:
        self._access = request.access

    async def create_join_token(
        self, node: str, lifetime_s: float, actor: str, timeout_s: float, keep_learner: bool
    ) -> core_pb2.CoreJoinTokenResponse:
        return core_pb2.CoreJoinTokenResponse(
            token=f"quorepo-join-1:for-{node or 'any'}-by-{actor}",
            expires_ms=int((time.time() + (lifetime_s or 3600)) * 1000),
            ca_fingerprint="00" * 32,
            peer_addresses=["n1.example:7423"],
        )

    async def metrics(self, timeout_s: float = 2.0) -> bytes:
        if not self.has_leader:
            raise Unavailable("this node's core is not running")
        return b"quorepo_fake_core 1\n"
