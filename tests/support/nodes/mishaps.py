"""Faults for the nodes of a demo: processes that are killed or restarted, leaders that hand over,
disks that are lost."""

import contextlib
import json
import os
import random
import signal
import threading
from collections.abc import Callable
from pathlib import Path

from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE
from support import fronts
from support.demo import Demo
from support.every_failpoint import written_failpoints
from support.nodes.membership import add_command, wait_until_waiting, wipe
from support.waiting import eventually

_WAIT_S = 120
_GROUPS = 2


class Mishaps:
    """One after the other, by chance; `happen` returns while the nodes may still recover."""

    def __init__(self, demo: Demo, seed: int, *, disks: bool = True, spared: str = "") -> None:
        """`disks`: may a node lose its disk, or a part of it? No fault hits the node `spared`."""
        self._demo = demo
        self._names = [name for name in demo.nodes if name != spared]
        self._chance = random.Random(seed)
        self._failpoints = sorted(name for name in written_failpoints() if "{" not in name)
        self._kinds: dict[Callable[[], str], int] = {
            self._node_killed: 4,
            self._child_killed: 4,
            self._restarted: 2,
            self._handed_over: 2,
            self._all_killed: 1,
            self._killed_inside: 4,
            self._frozen: 2,
        }
        self._children = ["core", "edge"]
        if fronts.wanted():
            self._children.append("front")
        if disks:
            self._kinds |= {self._disk_lost: 1, self._pack_damaged: 2, self._removed: 1}

    def happen(self) -> str:
        """The next one; what it was."""
        (mishap,) = self._chance.choices(list(self._kinds), weights=list(self._kinds.values()))
        return mishap()

    def _one(self) -> str:
        return self._chance.choice(self._names)

    def _node_killed(self) -> str:
        name, away_s = self._one(), self._chance.choice([0.0, 1.0, 4.0])
        self._demo.kill(name)
        _last(away_s)  # how long the machine is away
        self._demo.restart(name)
        return f"{name} killed, away for {away_s:.0f} s"

    def _child_killed(self) -> str:
        name, module = self._one(), self._chance.choice(self._children)
        pid = eventually(lambda: self._demo.child_pid(name, module), what=f"{module} of {name}")
        os.kill(pid, signal.SIGKILL)
        return f"{module} of {name} killed"

    def kill_front(self) -> str:
        name = self._one()
        pids = eventually(lambda: self._demo.child_pids(name, "front"), what=f"fronts of {name}")
        with contextlib.suppress(ProcessLookupError):  # it was ending
            os.kill(self._chance.choice(pids), signal.SIGKILL)
        return f"a front of {name} killed"

    def _restarted(self) -> str:
        name = self._one()
        os.kill(self._demo.nodes[name].pid, signal.SIGTERM)
        eventually(lambda: not self._demo.nodes[name].alive(), what=f"{name} ended")
        self._demo.restart(name)
        return f"{name} restarted"

    def _handed_over(self) -> str:
        name, group = self._one(), self._chance.randrange(_GROUPS)
        done = self._demo.cli(
            "cluster", "transfer-leader", "--group", str(group), "--to", name, check=False
        )
        return f"group {group} handed to {name}: exit {done.returncode}"

    def _all_killed(self) -> str:
        for name in self._names:
            self._demo.kill(name)
        for name in self._chance.sample(self._names, len(self._names)):
            self._demo.restart(name)
        return "all nodes killed"

    def _killed_inside(self) -> str:
        name = self._one()
        self._demo.kill(name)
        return f"{name} killed {self._dies_inside(name)}"

    def _dies_inside(self, name: str) -> str:
        """Starts a node that dies at some of its durability edges for a while, and then not."""
        places = [
            f"{place}=kill@{self._chance.choice([1, 1, 2, 5, 20, 100])}"
            for place in self._chance.sample(self._failpoints, 8)
        ]
        self._demo.restart(name, **{ENVIRONMENT_VARIABLE: ",".join(places)})
        _last(self._chance.uniform(1, 10))  # how long it has to get there
        self._demo.kill(name)
        self._demo.restart(name)
        return f"at {' '.join(places)}"

    def _frozen(self) -> str:
        name, module = self._one(), self._chance.choice(self._children)
        seconds = self._chance.choice([0.3, 2.0, 8.0])
        pid = eventually(lambda: self._demo.child_pid(name, module), what=f"{module} of {name}")
        with contextlib.suppress(ProcessLookupError):  # it was ending
            os.kill(pid, signal.SIGSTOP)
            _last(seconds)  # how long it stands still
            os.kill(pid, signal.SIGCONT)
        return f"{module} of {name} stood still for {seconds:.1f} s"

    def _disk_lost(self) -> str:
        """Only a disk that no other node waits for."""
        self._demo.wait_until_whole()
        name = self._one()
        self._demo.kill(name)
        wipe(self._demo, name)
        crashes = self._dies_inside(name)
        self._demo.wait_until_whole()
        return f"{name} lost its disk, and was killed {crashes}"

    def _removed(self) -> str:
        """An operator takes a node out, dead or alive, and a new machine of its name in."""
        self._demo.wait_until_whole()
        name, ask = self._chance.sample(self._names, 2)
        if is_dead := self._chance.random() < 0.5:
            self._demo.kill(name)
        self._demo.cli("node", "remove", name, "--yes", node=ask)
        if not is_dead:
            self._demo.kill(name)
        wipe(self._demo, name)
        self._demo.restart(name)
        wait_until_waiting(self._demo, name, ask)
        self._demo.cli(*add_command(self._demo, name), node=ask)
        self._demo.wait_until_whole()
        return f"{name} removed{' when it was dead' * is_dead}, and added anew"

    def _pack_damaged(self) -> str:
        """Only one of which the others have good copies."""
        self._demo.wait_until_whole()
        name, what = self._one(), "no pack yet"
        folders = self._demo.nodes[name].data_dir.glob("groups/1/repositories/*/objects/pack")
        files = sorted(file for folder in folders for file in folder.iterdir())
        with contextlib.suppress(FileNotFoundError):  # it was removed just now
            if files:
                file = self._chance.choice(files)
                what = f"{file.name} {self._damage(file)}"
        eventually(self._is_healed, timeout_s=_WAIT_S, what=f"{what} on {name} is healed")
        return f"{what} on {name}"

    def _damage(self, file: Path) -> str:
        size = file.stat().st_size
        kinds = ["cut", "lost"] if file.suffix == ".idx" else ["flipped", "cut", "lost"]
        place, kind = self._chance.randrange(size), self._chance.choice(kinds)
        if kind == "lost":
            file.unlink()
            return kind
        with file.open("r+b") as opened:
            if kind == "cut":
                opened.truncate(place)
            else:
                opened.seek(place)
                (byte,) = opened.read(1)
                opened.seek(place)
                opened.write(bytes([byte ^ 1 << self._chance.randrange(8)]))
        return f"{kind} at {place} of {size}"

    def _is_healed(self) -> bool:
        verified = self._demo.cli("cluster", "verify", "-o", "json", check=False)
        nodes = json.loads(verified.stdout or "{}").get("nodes", [])
        faults = [fault for node in nodes for fault in node["faults"]]
        return len(nodes) == len(self._demo.nodes) and all(fault["healed"] for fault in faults)


def _last(seconds: float) -> None:
    """How long a mishap lasts is a part of it, not a wait for something."""
    threading.Event().wait(seconds)
