"""Clients that move the same few refs at the same time, several in one transaction."""

import dataclasses
import json
import random
import subprocess
import time
from collections.abc import Iterator, Sequence

from quorepo import Client, errors
from quorepo.types import RefUpdate
from support.git import WorkTree
from support.load.one_order import is_explained, told
from support.load.owner import Cluster
from support.load.rivals import Rival, linearizable
from support.other_clients import INSTALLED, installed
from support.waiting import PATIENCE_S, eventually

NAMES = tuple(f"refs/heads/r{number}" for number in range(3))
_Values = tuple[tuple[str, str], ...]  # of refs; empty: it is not there


@dataclasses.dataclass(frozen=True)
class RefCall:
    """What was asked and answered, and when."""

    updates: tuple[tuple[str, str, str], ...]  # name, expected and new value; none: it was a read
    found: _Values  # by a read, or by an update that was refused
    began: float
    ended: float


@dataclasses.dataclass(frozen=True)
class Refs:
    """What all refs are."""

    values: _Values = tuple((name, "") for name in NAMES)

    def after(self, call: RefCall, _found: str) -> Iterator[tuple[Refs, str]]:
        """See `one_order.State.after`: each call is one step."""
        now = dict(self.values)
        refused = any(now[name] != expected for name, expected, _ in call.updates)
        if any(now[name] != value for name, value in call.found):
            return
        if not call.updates or (refused and call.found):
            yield self, ""
        elif not refused and not call.found:
            now |= {name: new for name, _, new in call.updates}
            yield Refs(tuple(now.items())), ""


class RefRival(Rival):
    """Moves the refs of one repository to `oids`, or away."""

    def __init__(self, client: Client, path: str, oids: Sequence[str], seed: str, count: int):
        self._path, self._oids = path, oids
        self._chance = random.Random(seed)
        self._known = dict.fromkeys(NAMES, "")
        super().__init__(client, count)

    def _call(self, number: int) -> None:
        updates, began = self._choose(), time.monotonic()
        found = self._update(updates) if updates else self._read()
        self.calls.append(RefCall(updates, tuple(found.items()), began, time.monotonic()))
        self._known |= found or {name: new for name, _, new in updates}

    def _choose(self) -> tuple[tuple[str, str, str], ...]:
        names = self._chance.sample(NAMES, self._chance.choice([0, 1, 1, 2]))
        return tuple(
            (name, known, self._chance.choice([oid for oid in ("", *self._oids) if oid != known]))
            for name in names
            for known in [self._known[name]]
        )

    def _read(self) -> dict[str, str]:
        """One of them, or all at one moment."""
        name = self._chance.choice(["", *NAMES])
        if not name:
            refs = {ref.name.decode(): ref.oid for ref in self._client.refs.list(self._path)}
            return {name: refs.get(name, "") for name in NAMES}
        try:
            return {name: self._client.refs.get(self._path, name).oid}
        except errors.NotFound:
            return {name: ""}

    def _update(self, updates: Sequence[tuple[str, str, str]]) -> dict[str, str]:
        """What it found where it was refused."""
        changes = [RefUpdate(name, new, expected) for name, expected, new in updates]
        request_id = None
        while True:
            try:
                self._client.refs.update(self._path, changes, request_id=request_id)
                return {}
            except errors.OutcomeUnknown as error:
                request_id = error.request_id
            except errors.ReferenceMismatch as error:
                return {each.name.decode(): each.actual_oid for each in error.mismatches}


def start(cluster: Cluster, work: WorkTree, path: str, count: int) -> list[RefRival]:
    """Six of them, over a new repository."""
    oids = [work.commit(f"{path} {number}") for number in range(3)]
    with linearizable(cluster) as client:
        client.repositories.create(path)
    push = "push", "--quiet", cluster.url("n1", path), "HEAD:refs/heads/main"
    eventually(
        lambda: work.git(*push, check=False, timeout_s=PATIENCE_S).returncode == 0,
        what=f"{path} is pushed",
    )
    return [
        RefRival(linearizable(cluster), path, oids, f"{path} {number}", count)
        for number in range(6)
    ]


def check(rivals: Sequence[RefRival]) -> list[RefCall]:
    """Waits for their calls, and returns them: one order of them has to explain every answer."""
    calls = [call for rival in rivals for call in rival.finish()]
    assert is_explained(calls, Refs()), told(calls, Refs())
    if (INSTALLED / "porcupine").exists():  # CI fails without it, in test_same_paths.py
        assert porcupine_says(calls) == "Ok"
    return calls


def porcupine_says(calls: Sequence[RefCall]) -> str:
    """The verdict of a checker that is not ours: Ok, Illegal or Unknown."""
    history = json.dumps([dataclasses.asdict(call) for call in calls])
    program = [installed("porcupine")]
    return subprocess.check_output(program, input=history, text=True).strip()
