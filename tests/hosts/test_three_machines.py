"""The deployment guide on three emulated machines, and what people do to machines.

The nodes run under the real unit, with TLS and their default settings. The tests share them, in
this file's order. After each, every acknowledged push must be on every node, and no read may have
been stale.
"""

import contextlib
import functools
import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import node_logs
from support.git import without_redirect_warning
from support.nodes.manual_pages import (
    GIT_FOR_EACH_NODE,
    REPEATED,
    chapter,
    deployment_guide,
    is_as_shown,
    section,
    steps,
)
from support.waiting import eventually

from hosts.disks import Disk, needs_guest
from hosts.guest import SLOW_S
from hosts.laptop import NUMBERS, Laptop
from hosts.machine import SLOWER, Machine, prepare
from hosts.user import User

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000), needs_guest]

# The laptop's clock is not slowed, so its commands wait longer than by default.
TIMEOUT = f"--timeout {15 * SLOWER}s"
ASKS_A_NODE = re.compile(
    r"quorepo (node (wait|replace)|cluster (health|check)|repo create"
    r"|user (group )?add|access rule set)"
)
CHECK = re.compile(r"laptop\$ quorepo cluster check [^`]*")
# A fault or a busy host causes these warnings, and health repeats them for a slowed minute or more.
ABOUT_LINKS = {"link_unstable", "link_slow", "next_failure"}


def together(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


def run_step(command, shown, place):
    printed = without_redirect_warning(place.run(command))
    print(f"{place}: {command}\n{printed}", end="")
    # The guide leaves out what systemctl prints.
    assert is_as_shown(printed, shown) or command.startswith("systemctl"), printed
    return True


class Site:
    """The guide's laptop and machines, and their user."""

    def __init__(self, laptop, machines):
        self.laptop, self.machines = laptop, machines
        self.user = User(laptop)
        self.is_checked = True  # since the last fault

    def follow(self, text):
        """Runs each command of a part of the manual where its prompt says."""
        for where, _, command, shown in steps(ASKS_A_NODE.sub(rf"\g<0> {TIMEOUT}", text)):
            step = functools.partial(run_step, command, shown)
            if where != "laptop":
                together(step, [one for one in self.machines if where in (one.name, "nodes")])
            elif REPEATED.search(command):
                eventually(functools.partial(step, self.laptop), timeout_s=SLOW_S, what=command)
            else:
                step(self.laptop)

    def ask(self, command):
        """Returns the JSON of a command, whatever its exit code says of the cluster."""
        script = f"quorepo {command} {TIMEOUT} -o json 2> /dev/null || true"
        return json.loads(eventually(lambda: self.laptop.run(script), what=command))

    def problems(self):
        return {one["kind"]: one for one in self.ask("cluster health")["problems"]}

    def leadership(self):
        """Returns the leader of the repositories' group, and its term."""

        def find():
            group = self.ask("status")["groups"][-1]
            return [(one, group["term"]) for one in self.machines if one.name == group["leader"]]

        return eventually(find, what="a leader")[0]

    def others(self, machine):
        return [other for other in self.machines if other is not machine]

    def wait_until_all_serve(self):
        for machine in self.machines:
            eventually(lambda one=machine: self.user.read(one), timeout_s=SLOW_S, what=machine.name)

    def check(self):
        """Checks the promises, and waits until the cluster has recovered."""
        self.wait_until_all_serve()
        assert self.user.stale_reads == []
        assert together(self.user.lost_on, self.machines) == [set(), set(), set()]
        print(f"each node has all {len(self.user.acknowledged())} acknowledged pushes")

        together(Machine.set_clock, self.machines)
        eventually(self._assert_healthy, what="health")
        self.is_checked = True

    def _assert_healthy(self):
        for kind, problem in self.problems().items():
            assert problem["severity"] == "info" or kind in ABOUT_LINKS, problem
        return True


@contextlib.contextmanager
def new_site(folder):
    disk = Disk(folder)
    # These run before the first boot, once for all. The laptop has the tests' own quorepo.
    for step in steps(chapter("deployment.md", "1. Install")):
        disk.run(step.command)
    prepare(disk)
    disk.finish()

    with Laptop(folder) as laptop, contextlib.ExitStack() as stack:
        yield Site(laptop, [stack.enter_context(Machine(laptop, number)) for number in NUMBERS])


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    with new_site(tmp_path_factory.mktemp("machines")) as site:
        together(Machine.boot, site.machines)
        _, guide = deployment_guide().split("## 2. Configure")
        # These machines share no folder, so they have no backup. The check has its own test.
        guide = re.sub(r" --backup-url \S+|laptop\$ quorepo backup now\n…\n", "", guide)
        site.follow(CHECK.sub("", guide))
        site.laptop.run(GIT_FOR_EACH_NODE)
        yield site


@pytest.fixture
def site(deployed):
    assert deployed.is_checked, "an earlier test has left the cluster broken"
    deployed.is_checked = False
    yield deployed

    read = "journalctl --boot --unit quorepo --output cat --cursor-file /run/cursor"
    for machine in deployed.machines:
        journal = machine.run(read)
        print(f"---- {machine}\n{journal}")
        node_logs.search(f"the journal of {machine}", journal)


def test_cluster_check_from_the_deployment_guide_passes(deployed):
    options = f"--large-push 2MiB --max-outage {30 * SLOWER}s --url"
    [check] = CHECK.findall(deployment_guide())
    deployed.follow(f"```console\n{check.replace('--url', options)}```")


def test_no_push_is_lost_when_the_leader_loses_power_and_boots_with_a_wrong_clock(site):
    user = site.user
    with user.working(site.machines):
        user.wait_for_pushes(site.machines)
        victim, _ = site.leadership()
        user.wait_for_pushes([victim], 1)
        victim.cut_power()
        user.wait_for_pushes(site.others(victim))

    victim.boot(clock_ahead_s=5 * 3600)
    site.wait_until_all_serve()
    assert victim.name in eventually(lambda: site.problems().get("clock_off"))["what"]

    with user.working(site.machines):
        site.laptop.run(f"quorepo cluster transfer-leader --to {victim} {TIMEOUT}")
        user.wait_for_pushes(site.machines)
        victim.set_clock()
        user.wait_for_pushes(site.machines)
    site.check()


def test_acknowledged_pushes_survive_a_power_cut_of_all_machines(site):
    user = site.user
    with user.working(site.machines):
        together(lambda machine: machine.run("echo data > /unsynced"), site.machines)
        user.wait_for_pushes(site.machines)
        together(Machine.cut_power, site.machines)

    together(Machine.boot, site.machines)
    kept = [one.run("find / -maxdepth 1 -name unsynced -size +0") for one in site.machines]
    assert "" in kept, "the cut lost nothing"
    site.check()


def test_a_paused_leader_answers_no_read_when_it_resumes(site):
    """Reads wait in its queue, and it hears nothing of its successor until it has refused them."""
    user = site.user
    with user.working(site.machines), contextlib.ExitStack() as stack:
        user.wait_for_pushes(site.machines)
        victim, _ = site.leadership()
        connections = [stack.enter_context(user.connection(victim)) for _ in range(3)]
        victim.pause()
        with site.laptop.isolating(victim.tap):
            user.wait_for_pushes(site.others(victim))
            answers = [user.ask(connection) for connection in connections]
            victim.resume()
            assert not any(receive() for receive in answers)
        user.wait_for_pushes(site.machines)
    site.check()


def save_and_push(site, role):
    """Saves a machine with its memory, and pushes more in the same term.

    Returns that machine, a witness of what it does after the snapshot, and the third.
    """
    for _attempt in range(3):  # on a busy host, an election may come between
        leader, term = site.leadership()
        follower, third = site.others(leader)
        victim, witness = (leader, follower) if role == "leader" else (follower, leader)

        together(Machine.pause, site.machines)  # so that none misses the victim
        victim.save()
        together(Machine.resume, site.machines)

        # As after a network fault, the witness will reset the snapshot's connections. Otherwise a
        # reverted leader would wait on them, until an election has hidden the danger.
        witness.run(f"ss --kill --tcp dst {victim.address}")
        site.user.wait_for_pushes(site.machines)
        if site.leadership() == (leader, term):
            return victim, witness, third
    pytest.fail("the cluster keeps no leader")


def replace_wrong_disk(site, victim):
    """Follows "A wrong disk" in docs/recovery.md."""
    victim.run("systemctl stop quorepo; mkdir -p /mnt/spare; rm -rf /mnt/spare/export")
    site.follow(section("export").replace("git3", victim.name))
    victim.run("rm -r /var/lib/quorepo/data; systemctl start quorepo")
    confirmed = section("replace").replace("node replace", "node replace --yes")
    site.follow(confirmed.replace("git3", victim.name))


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_node_reverted_to_a_vm_memory_snapshot_is_taken_out_of_service_and_can_be_replaced(
    site, role
):
    user = site.user
    with user.working(site.machines):
        victim, witness, third = save_and_push(site, role)
        together(Machine.pause, site.machines)
    victim.revert()

    with user.working(site.machines):
        together(Machine.resume, [victim, witness])  # without the third, they hold no election
        user.read(victim)
        third.resume()
        assert user.stale_reads == []
        user.wait_for_pushes([witness, third])
        refusal = eventually(lambda: site.problems().get("out_of_service"), timeout_s=SLOW_S)
    print(refusal["what"])
    assert refusal["what"].startswith(victim.name)
    assert "revert" in refusal["what"]

    replace_wrong_disk(site, victim)
    site.check()
