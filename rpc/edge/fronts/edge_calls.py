"""Handles, in the edge, the calls with which a front uses node-wide resources, such as the worker
pool and concurrency slots.
"""

import contextlib
import dataclasses
from pathlib import Path

import msgspec

from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.fetch.builds import EdgeBuilds, EdgePackPin
from quorepo.rpc.edge.fetch.fetch_cache import CachedPack, ResponsePack
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.channels import RelayedStreams
from quorepo.rpc.edge.fronts.link import Call, Handlers, Link
from quorepo.rpc.edge.lfs.transfer_slots import TransferSlots
from quorepo.rpc.edge.reads.query_workers import QueryWorkers
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.edge.request.phases import current_phases
from quorepo.rpc.edge.request.read_slots import ReadSlots
from quorepo.rpc.edge.ssh.commands import SshCommands
from quorepo.storage.git.builder.fetch_jobs import BuildPack
from quorepo.storage.workers.job_frames import decode, encode


@dataclasses.dataclass(eq=False, repr=False)
class EdgeCalls:
    """Handles, in the edge, one front's calls for node-wide resources, such as workers and slots.
    What the front holds is released when it ends.
    """

    link: Link
    builds: EdgeBuilds
    logins: Logins
    queries: QueryWorkers
    read_slots: ReadSlots
    reads: Reads
    refused_logins: RefusedLogins
    ssh_commands: SshCommands
    trail: AuditTrail
    transfer_slots: TransferSlots

    def __post_init__(self) -> None:
        self._pins: dict[int, EdgePackPin] = {}
        self._channels: dict[int, RelayedStreams] = {}
        self.handlers: Handlers = {
            messages.RunJob: self._run_job,
            messages.RemoveFiles: self._remove_files,
            messages.PinPack: self._pin,
            messages.BuildPinned: self._build,
            messages.UsePin: self._use_pin,
            messages.TakeSlot: self._take_slot,
            messages.TakeReadSlot: self._take_read_slot,
            messages.CheckKey: self._check_key,
            messages.RunCommand: self._run_command,
            messages.ChannelData: self._feed,
            messages.Records: self._record,
        }

    async def _run_job(self, asked: messages.RunJob, call: Call) -> bytes:
        builds, repository = self.builds, asked.order.repository
        job = asked.order.decode_job(asked.job)
        if asked.query_on:
            result = await self.queries.run(
                job,
                repository,
                query_on=asked.query_on,
                timeout_s=asked.timeout_s,
                progress=call.send_line if asked.reports_progress else None,
            )
            return encode(result)
        if key := asked.negotiation_key:
            return encode(await builds.cache.negotiation(key, lambda: builds.run(job, repository)))
        return encode(await builds.run(job, repository))

    async def _remove_files(self, asked: messages.RemoveFiles, _call: Call) -> None:
        for file in asked.files:
            file.unlink(missing_ok=True)

    async def _pin(self, asked: messages.PinPack, call: Call) -> None:
        async with self.builds.pin(asked.key, asked.seen, asked.packs) as pin:
            self._pins[asked.pin] = pin
            try:
                await call.hold((pin.source, pin.answer and _offered(pin.answer)))
            finally:
                del self._pins[asked.pin]

    async def _build(self, asked: messages.BuildPinned, call: Call) -> CachedPack | None:
        async def prepare(out: Path) -> BuildPack:
            job: BuildPack = decode(asked.job, BuildPack)
            return msgspec.structs.replace(job, out=out)

        pin = self._pins[asked.pin]
        if pin.needs_job and not asked.job:
            return None
        return _offered(await pin.build(asked.packs, prepare, call.send_line))

    async def _use_pin(self, asked: messages.UsePin, _call: Call) -> object:
        pin = self._pins[asked.pin]
        return await getattr(pin.answer if asked.method == "trailer" else pin, asked.method)()

    async def _take_slot(self, asked: messages.TakeSlot, call: Call) -> None:
        async with contextlib.AsyncExitStack() as stack:
            if asked.kind == "load":
                await stack.enter_async_context(self.reads.loads.cold_slot())
            else:
                await self.transfer_slots.wait(stack, asked.kind)
            await call.hold()

    async def _take_read_slot(self, asked: messages.TakeReadSlot, call: Call) -> None:
        async with self.read_slots.take_for(asked.kind, asked.address):
            await call.hold()

    async def _check_key(self, asked: messages.CheckKey, _call: Call) -> str:
        return (await self.logins.by_key(asked.key)).user

    async def _run_command(self, asked: messages.RunCommand, call: Call) -> int:
        current_phases.set(())  # the request belongs to this process
        streams = self._channels[asked.channel] = RelayedStreams(self.link, asked.channel)
        try:
            identity = await self.logins.by_key(asked.session.key)
            return await self.ssh_commands.serve(identity, asked.session, streams, call.send_line)
        finally:
            self._channels.pop(asked.channel).writable.set()

    async def _feed(self, asked: messages.ChannelData, _call: Call) -> None:
        if streams := self._channels.get(asked.channel):
            await streams.feed(asked.data)

    async def _record(self, records: messages.Records, _call: Call) -> None:
        for counter, entry, share_of, time_ms in records.audit:
            self.trail.counters[counter].count(entry, share_of, time_ms)
        for refusal in records.refused_logins:
            self.refused_logins.report(*refusal)
        self.logins.used.update(records.used_credentials)
        for repository in records.loaded:
            self.reads.loads.on_loaded(repository)
        with as_node():
            for path in records.viewed:  # a new view starts the derivation
                await self.reads.find(path, consistency="local")


def _offered(answer: ResponsePack) -> CachedPack:
    answer.start_trailer()  # once for all fronts
    return CachedPack(*(getattr(answer, field.name) for field in dataclasses.fields(CachedPack)))
