"""Everything that users do to repositories, while the network between the nodes is slow and cut.

    PYTHONPATH=tests python -m chaos.bad_network [--seed N] [--seconds 120] [--owners 3]

Three machines in network namespaces of their own, and a fourth place for the clients
(support/nodes/sites.py). Two nodes don't hear each other but both hear the third; one hears
nobody, and its clients still reach it; all are alone; a machine is off the network. Now and then a
node is killed and started again meanwhile. Logs are cut every few entries, so who was away for long
gets a snapshot. Each answer is compared with what it must be (support/load/owner.py), and where
several clients fight for the same refs, there has to be one order that explains all answers
(support/load/ref_rivals.py). Before each cut the links change: they have delay, may be narrow, and
may lose 1 % of the packets. Some cuts of a leader's link last until all nodes serve again in spite
of them. Needs root.
"""

import argparse
import dataclasses
import itertools
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support import git
from support.load import ref_rivals
from support.load.owner import check_everywhere, employ
from support.nodes.sites import Sites
from support.waiting import eventually

from chaos.mixed_work import EAGER, parser_of

NAMES = ("n1", "n2", "n3")
_CALLS = 100  # of each of those who fight for the same refs
_BRIDGED_SHARE = 0.25
_OWNED_S = 180  # what is under way when the clients are to finish


@dataclasses.dataclass(frozen=True)
class Away:
    """A node as other machines see it."""

    grpc: str


class Reached:
    """The cluster as other machines see it."""

    def __init__(self, token: str) -> None:
        self.token = token
        self.nodes = {name: Away(f"{name}:7421") for name in NAMES}

    def url(self, name: str, path: str) -> str:
        return f"https://admin:{self.token}@{name}:7420/{path}"


def use(folder: Path, seed: int, owners: int) -> None:
    """The clients, on a machine of their own, until standard input ends."""
    ca_file = os.environ["QUOREPO_CA_FILE"]
    git.ENVIRONMENT.update(GIT_SSL_CAINFO=ca_file, QUOREPO_CA_FILE=ca_file)
    cluster = Reached(os.environ["QUOREPO_TOKEN"])
    people = employ(cluster, owners, seed, folder)
    told_to_end = threading.Thread(target=sys.stdin.read, daemon=True)
    told_to_end.start()
    work = git.WorkTree(folder / "contested")
    for contest in itertools.count():
        ref_rivals.check(ref_rivals.start(cluster, work, f"contested/{contest}", _CALLS))
        if not told_to_end.is_alive():
            break
    print(f"{contest + 1} contests had an order that explains all answers", flush=True)
    for person in people:
        person.finish()
    check_everywhere(cluster, people)


class Cuts:
    """One after the other, by chance."""

    def __init__(self, machines: Sites, seed: int) -> None:
        self._machines = machines
        self._chance = random.Random(seed)

    def slow_down(self) -> str:
        """Gives the links another delay, width and loss; returns which."""
        choice = self._chance.choice
        places = choice(["{} {} | {}", "{} | {} | {}"]).format(*self._chance.sample(NAMES, 3))
        rtt_s, mbit, loss = choice([0.002, 0.03, 0.12]), choice([4, 20, 200]), choice([0, 0.01])
        self._machines.link(places, rtt_s=rtt_s, mbit=mbit, loss=loss)
        return f"{places}: {rtt_s * 1000:.0f} ms, {mbit} Mbit/s, {loss:.0%} lost"

    def bridge(self) -> str:
        """Breaks one of a leader's links until every node serves again; returns what happened."""
        machines = self._machines
        machines.link()  # a narrow link would make its node unfit
        machines.wait_ready(*NAMES)
        leader = eventually(lambda: self._chance.choice(machines.leaders("n1")))
        others = [name for name in NAMES if name != leader]
        other, third = self._chance.sample(others, 2)
        caller, called = self._chance.sample([leader, other], 2)
        what, broken = self._chance.choice([
            (f"{caller} and {called} are cut off", machines.broken_links((caller, called))),
            (f"{caller} cannot connect to {called}", machines.firewall(caller, called)),
        ])  # fmt: skip

        began = time.monotonic()
        with broken:
            eventually(
                lambda: machines.leaders(third) == [third, third], what=f"{what}: a handover"
            )
            eventually(lambda: all(map(machines.is_ready, NAMES)), what=f"{what}: all nodes ready")
        return f"{time.monotonic() - began:4.1f} s: {what}, until all serve with {third} leading"

    def happen(self) -> str:
        """The next one, from its beginning to its end; what it was."""
        seconds = self._chance.choice([0.3, 2.0, 6.0, 15.0])
        one, other, third = self._chance.sample(NAMES, 3)
        what, silent = self._chance.choice([
            (f"{one} does not reach {other}", [(one, other)]),
            (f"{one} reaches nobody", [(one, other), (one, third)]),
            (f"nobody reaches {one}", [(other, one), (third, one)]),
            ("nobody reaches anybody", list(itertools.permutations(NAMES, 2))),
            (f"{one} is off", []),
        ])  # fmt: skip
        killed = self._chance.choice([None, None, one, third])
        for pair in silent:
            self._machines.silence(*pair)
        if not silent:
            self._machines.cut(one)
        threading.Event().wait(seconds / 2)  # how long it lasts is a part of it
        if killed:
            self._machines.kill(killed)
            self._machines.serve(killed)
            what += f", {killed} is killed and starts again"
        threading.Event().wait(seconds / 2)
        for pair in silent:
            self._machines.let_speak(*pair)
        if not silent:
            self._machines.join(one)
        return f"{seconds:4.1f} s: {what}"


def work(folder: Path, seed: int, seconds: float, owners: int) -> None:
    """Raises what went wrong."""
    with (
        mock.patch.dict(os.environ, EAGER),
        Sites(folder / "machines", NAMES) as machines,
        machines.told_on_failure(),
    ):
        machines.found(*NAMES)
        machines.serve(*NAMES)
        machines.wait_ready(*NAMES)
        cuts, chance = Cuts(machines, seed), random.Random(seed)
        token = (machines.folder("n1") / "secrets" / "admin-token").read_text().strip()
        arguments = ["--use", str(folder), "--seed", str(seed), "--owners", str(owners)]
        clients = subprocess.Popen(
            machines.argv_beside([sys.executable, "-m", "chaos.bad_network", *arguments]),
            stdin=subprocess.PIPE,
            env={
                **os.environ,
                "PYTHONPATH": str(Path(__file__).parents[1]),
                "QUOREPO_CA_FILE": str(machines.ca()),
                "QUOREPO_TOKEN": token,
            },
        )
        started = time.monotonic()
        while time.monotonic() < started + seconds and clients.poll() is None:
            print(f"{time.monotonic() - started:6.1f} s  {cuts.slow_down()}", flush=True)
            time.sleep(chance.uniform(0, 4))  # the load between two cuts
            fault = cuts.bridge if chance.random() < _BRIDGED_SHARE else cuts.happen
            print(f"{time.monotonic() - started:6.1f} s  {fault()}", flush=True)
        machines.link()
        machines.wait_ready(*NAMES)  # the clients end by asking each node
        clients.communicate(timeout=_OWNED_S)
        assert clients.returncode == 0, "the clients tell why"


def main() -> int:
    """The command line."""
    parser = parser_of(__doc__)
    parser.add_argument("--use", metavar="FOLDER", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.use:
        use(arguments.use, arguments.seed, arguments.owners)
        return 0
    print(f"seed {arguments.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="quorepo-chaos-") as name:
        work(Path(name), arguments.seed, arguments.seconds, arguments.owners)
    return 0


if __name__ == "__main__":
    sys.exit(main())
