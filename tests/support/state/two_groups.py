"""Clients of paths and repositories over the state machines of two groups, in one event loop that
lets them come between each other's steps, by chance; some die in the middle of a call.

What runs is `quorepo.rpc.edge.writes.reservations`; the core is played: a command is applied once,
sooner or later, whether or not its proposer lives.
"""

import asyncio
import contextlib
import itertools
import math
import random
import uuid
from collections.abc import Mapping
from typing import Any
from unittest import mock
from unittest.mock import AsyncMock

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.rejections import NotDeleted, check_result
from quorepo.rpc.edge.request.callers import NODE_ITSELF
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.writes import reservations
from quorepo.rpc.edge.writes.reservations import Reservation, Reservations
from quorepo.storage.errors import AlreadyExists, NotFound
from quorepo.storage.processes.tasks import shielded
from support.load.one_order import ABSENT, TAKEN, Call, choose
from support.state.state_log import Machine, result_of

_RETENTION_MS = 1 << 40
_DEATHS = 0.1  # of all calls


def run(seed: int, clients: int = 4, calls: int = 25, paths: int = 3) -> list[Call]:
    """What they did; the same for the same seed."""
    world = _World(random.Random(seed), [f"p{n}" for n in range(paths)])
    with mock.patch.object(reservations, "_PAUSE_S", 0), world.machines[0], world.machines[1]:
        asyncio.run(world.all(clients, calls))
    return world.calls


class _World:
    def __init__(self, chance: random.Random, paths: list[str]) -> None:
        self.machines = {0: Machine(group=0), 1: Machine(group=1)}
        self.calls: list[Call] = []
        self._chance = chance
        self._paths = paths
        self._clock = itertools.count()
        self._known: list[str] = []
        self._late: set[asyncio.Task[log_pb2.Result]] = set()
        self._reservations = Reservations(
            self,
            self._holder,
            self._applied,
            AsyncMock(),
            self._leftover,
            AsyncMock(return_value=None),
        )

    async def all(self, clients: int, calls: int) -> None:
        await asyncio.gather(*(self._client(calls) for _ in range(clients)))
        await asyncio.gather(*self._late, return_exceptions=True)

    # ---- the core

    async def propose(
        self, group: int, command: log_pb2.Command, timeout_s: float
    ) -> log_pb2.Result:
        applying = asyncio.create_task(self._apply(group, command))
        self._late.add(applying)
        result = await shielded(applying)
        await self._pause()
        return check_result(result)

    async def _apply(self, group: int, command: log_pb2.Command) -> log_pb2.Result:
        await self._pause()
        machine = self.machines[group]
        data = command.SerializeToString(deterministic=True)
        return result_of(machine.apply_entry(machine.log.raw(data)))

    async def _pause(self) -> None:
        for _ in range(self._chance.choice([0, 1, 2, 5, 20])):
            await asyncio.sleep(0)

    # ---- the clients

    async def _client(self, calls: int) -> None:
        for _ in range(calls):
            await self._call()

    async def _call(self) -> None:
        text = str(next(self._clock))
        kind, subject, detail = choose(self._chance, self._paths, self._known, text)
        made = [""]  # the id of what the call is about to make
        began, ended = next(self._clock), math.inf
        work = asyncio.create_task(self._answer(kind, subject, detail, made))
        if self._chance.random() < _DEATHS:
            for _ in range(self._chance.randrange(40)):
                await asyncio.sleep(0)
            work.cancel()
        answer = ""
        with contextlib.suppress(asyncio.CancelledError):
            answer = await work
            ended = next(self._clock)
        self.calls.append(Call(kind, subject, detail, answer or made[0], began, ended))
        if answer not in (ABSENT, TAKEN, "") and kind in ("create", "fork", "delete"):
            self._known.append(answer)

    async def _answer(self, kind: str, subject: str, detail: str, made: list[str]) -> str:
        try:
            match kind:
                case "create" | "fork":
                    return await self._make(kind, subject, detail, made)
                case "undelete":
                    place = Reservation(detail, subject, 1)
                    await self._reservations.undelete(place, self._origin())
                    return ""
            place, counter = await self._find(subject)
            if kind == "read":
                return f"{place.repository_id} {await self._text(place.repository_id)}"
            if kind == "rename":
                await self._reservations.rename(place, detail, counter, self._origin())
            elif kind == "delete":
                await self._reservations.delete(place, _RETENTION_MS, self._origin())
            else:
                command = self._origin().command()
                command.update_repository.repository_id = place.repository_id
                command.update_repository.description = detail
                await self.propose(1, command, 1)
            return place.repository_id
        except NotFound, NotDeleted:
            return ABSENT
        except AlreadyExists:
            return TAKEN

    async def _make(self, kind: str, subject: str, detail: str, made: list[str]) -> str:
        source = (await self._find(subject))[0] if kind == "fork" else None
        origin = self._origin()

        def command_for(repository_id: str, attempt: int) -> log_pb2.Command:
            made[0] = repository_id
            command = origin.step(f"{attempt}").command()
            if source is None:
                command.create_repository.repository_id = repository_id
                command.create_repository.object_format = log_pb2.OBJECT_FORMAT_SHA1
            else:
                command.fork_repository.repository_id = repository_id
                command.fork_repository.source_id = source.repository_id
            return command

        await self._reservations.make(detail or subject, origin, command_for)
        return made[0]

    def _origin(self) -> Origin:
        return Origin("somebody", uuid.uuid4().bytes, self.machines[1].log.now_ms, NODE_ITSELF)

    async def _holder(self, path: str) -> Reservation | None:
        await self._pause()
        row = self.machines[0].connection.execute(
            "SELECT repository_id, group_id FROM paths WHERE path = ?", (path,)
        ).fetchone()  # fmt: skip
        return row and Reservation(path, *row)

    async def _leftover(self, path: str) -> Reservation | None:
        place = await self._holder(path)
        row = self.machines[1].repository(place.repository_id) if place else {}
        return None if row.get("deleted_ms") is None else place

    async def _applied(self):
        return {1: self.machines[1].connection.execute("SELECT * FROM position").fetchone()[2]}

    async def _find(self, path: str) -> tuple[Reservation, int]:
        """As readers do it, who see both states at once; with the revision."""
        place = await self._holder(path)
        row = place and self._living(place.repository_id)
        if not place or not row:
            raise NotFound(path)
        await self._pause()
        return place, row["counter"]

    async def _text(self, repository_id: str) -> str:
        row = self._living(repository_id)
        if not row:
            raise NotFound(repository_id)
        return str(row["description"])

    def _living(self, repository_id: str) -> Mapping[str, Any]:
        row = self.machines[1].repository(repository_id)
        return {} if row.get("deleted_ms") is not None else row
