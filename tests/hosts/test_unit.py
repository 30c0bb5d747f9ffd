"""A node under the real unit, with a memory limit and through power cuts.

The tests share one guest, because a boot takes minutes. git and the command line run outside it.
"""

import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import node_logs
from support.commands import run_quorepo
from support.git_lfs import LfsTree
from support.nodes.manual_pages import chapter
from support.waiting import eventually

from hosts.disks import Disk, needs_guest
from hosts.guest import SLOW_S, Guest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000), needs_guest]

MIB = 2**20
HOME = "/var/lib/quorepo"
DROP_INS = "etc/systemd/system/quorepo.service.d"
CGROUP = "/sys/fs/cgroup/system.slice/quorepo.service"


def make_disk(folder):
    disk = Disk(folder)
    install = chapter("deployment.md", "1. Install")
    disk.run("\n".join(re.findall(r"(?m)^(?:all|nodes)# ((?:.*\\\n)*.*)", install)))
    disk.run("cp deploy/systemd/quorepo.service /etc/systemd/system/")
    disk.write(f"{DROP_INS}/memory.conf", "[Service]\nMemoryMax=512M\n")
    # The first merge of packs stands still when one and a half of the old packs are gone.
    failpoint = "QUOREPO_FAILPOINTS=layout.retire_pack.before_rename=stop@4"
    disk.write(f"{DROP_INS}/failpoint.conf", f"[Service]\nEnvironment={failpoint}\n")
    disk.finish()


class Node:
    """The guest's node, which is a cluster of one."""

    def __init__(self, guest):
        self.guest, self.run = guest, guest.run
        self._token, self._ca = guest.folder / "admin-token", guest.folder / "ca.pem"
        self._token.touch(0o600)
        self._token.write_text(self.run(f"cat {HOME}/secrets/admin-token"))
        self._ca.write_text(self.run(f"cat {HOME}/tls/ca.pem"))

    def command(self, *arguments):
        """Returns the arguments of `quorepo` that ask this node."""
        return [
            *arguments, f"--endpoint=127.0.0.1:{self.guest.ports[7421]}", f"--ca-file={self._ca}",
            f"--token-file={self._token}", f"--timeout={SLOW_S}s",
        ]  # fmt: skip

    def cli(self, *arguments):
        return run_quorepo(*self.command(*arguments), timeout_s=4 * SLOW_S)

    def tree(self, folder, path):
        """Returns an empty work tree whose origin is the repository."""
        tree = LfsTree(folder, environment={"GIT_SSL_CAINFO": str(self._ca)})
        url = f"https://admin:{self._token.read_text()}@127.0.0.1:{self.guest.ports[7420]}/{path}"
        tree.git("remote", "add", "origin", url)
        for limit in ("activitytimeout", "tlstimeout"):
            tree.git("config", f"lfs.{limit}", str(SLOW_S))
        return tree

    def new_tree(self, folder, path):
        self.cli("repo", "create", path)
        return self.tree(folder, path)

    def commits(self, folder, path):
        """Fetches and verifies a repository with all its LFS files, and returns its commits."""
        tree = self.tree(folder, path)
        tree.git("fetch", "origin", timeout_s=SLOW_S)
        tree.git("fsck", "--full", "--strict")
        tree.git("lfs", "fetch", "--all", "origin", timeout_s=SLOW_S)  # compares each SHA-256
        return set(tree.git("rev-list", "--all").stdout.split())

    def journal(self, options=""):
        return self.run(f"journalctl --boot --unit quorepo --output cat {options}")

    def processes(self):
        """Returns the ids of the supervisor, the core and the edge."""
        found = self.run("pgrep --uid quorepo --full 'quorepo serve|(core|edge)_main'").split()
        assert len(found) == 3
        return found

    def come_back(self):
        """Boots after a power cut. The node must become healthy without help."""
        self.guest.boot()
        self.run("systemctl is-system-running --wait")
        self.wait_until_healthy()
        assert self.run("systemctl show quorepo --property NRestarts") == "NRestarts=0"
        assert self.journal("--priority err") == ""

    def wait_until_healthy(self):
        eventually(lambda: self.cli("cluster", "health"), timeout_s=SLOW_S, what="health")


def start(guest):
    """Starts a new node. Returns the sockets that listened when `systemctl` came back."""
    return guest.run("""
        cd /
        runuser -u quorepo -- quorepo init --bootstrap >&2
        systemctl enable --now quorepo
        ss --listening --tcp --numeric
    """)


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    folder = tmp_path_factory.mktemp("guest")
    make_disk(folder)
    with Guest(folder) as guest:
        guest.boot()
        sockets = start(guest)
        yield Node(guest), sockets


@pytest.fixture
def node(started):
    node, _ = started
    node.wait_until_healthy()
    yield node
    journal = node.journal()
    print(journal)
    node_logs.search("the journal", journal)


def push(tree, check=True):
    return tree.git("push", "origin", "main", check=check, timeout_s=4 * SLOW_S)


def test_systemctl_start_returns_once_the_node_listens(started):
    _, sockets = started
    assert {"7420", "7421", "7422", "7423"} <= set(re.findall(r":(\d+) ", sockets))


def test_the_node_turns_the_watchdog_on_and_feeds_it(node):
    show = "systemctl show quorepo --value --property"
    assert node.run(f"{show} WatchdogUSec") == "2min"
    fed_at = node.run(f"{show} WatchdogTimestampMonotonic")
    eventually(lambda: node.run(f"{show} WatchdogTimestampMonotonic") != fed_at)


def test_reload_restarts_no_process_and_a_bad_config_is_logged_at_error_priority(node):
    before = node.processes()
    node.run("systemctl reload quorepo")
    eventually(lambda: "certificates for changes" in node.journal("--priority info..info"))

    node.run(f"echo broken >> {HOME}/quorepo.toml")
    try:
        assert node.run("systemctl reload quorepo || echo refused") == "refused"
        node.run("systemctl kill --signal HUP quorepo")
        eventually(lambda: "configuration file is not usable" in node.journal("--priority err"))
    finally:
        node.run(f"sed -i /^broken$/d {HOME}/quorepo.toml; sync")
    assert "level=info" not in node.journal("--priority warning")
    node.wait_until_healthy()
    assert node.processes() == before


def test_push_above_the_memory_limit_is_refused_and_the_node_keeps_serving(node, tmp_path, path):
    assert node.run(f"cat {CGROUP}/memory.max") == str(512 * MIB)
    count_kills = f"grep oom_kill {CGROUP}/memory.events"
    before, kills = node.processes(), node.run(count_kills)
    large = node.new_tree(tmp_path / "large", path)
    for end in (b"one", b"two"):  # a delta's base and its result must be in memory together
        large.commit("large", {"file": bytes(240 * MIB) + end})
    refused = push(large, check=False)
    print(refused.stderr)
    assert refused.returncode != 0
    assert "memory" in refused.stderr
    assert node.run(count_kills) == kills, "in a pod, the kernel would have killed all processes"

    small = node.tree(tmp_path / "small", path)
    commit = small.commit("small", {"file": os.urandom(MIB)})
    push(small)
    assert node.commits(tmp_path / "copy", path) == {commit}
    assert node.processes() == before


def test_systemd_unit_keeps_running_when_the_oom_killer_kills_a_process_in_its_cgroup(node):
    before = node.processes()
    hog = f"echo $$ > {CGROUP}/cgroup.procs && exec choom -n 1000 tail /dev/zero"
    assert node.run(f"sh -c '{hog}' || echo $?") == "137"
    eventually(lambda: "OOM killer" in node.journal())
    assert node.run("systemctl is-active quorepo") == "active"
    assert node.processes() == before


def test_a_power_cut_during_a_merge_of_packs_loses_nothing(node, tmp_path, path):
    node.run(f"rm /{DROP_INS}/failpoint.conf; sync")  # for the next boot
    tree, commits = node.new_tree(tmp_path / "work", path), set()
    for size in (500, 1_200_000, 500, 1_200_000):
        commits.add(tree.commit("more", {"file": os.urandom(size)}))
        push(tree)
    optimize = [sys.executable, "-m", "quorepo", *node.command("repo", "optimize", path)]
    until_stopped = "until pgrep --uid quorepo --runstates T; do sleep 0.2; done"
    with subprocess.Popen(optimize) as client:
        try:
            node.run(f"timeout {SLOW_S} sh -c '{until_stopped}'")
            # This file shows that a cut loses data. It comes last, or the kernel may write it.
            node.run("echo data > /unsynced")
            node.guest.cut_power()
        finally:
            client.kill()

    node.come_back()
    assert node.run("find / -maxdepth 1 -name unsynced -size +0") == "", "the cut lost nothing"
    assert node.commits(tmp_path / "copy", path) == commits
    commits.add(tree.commit("after the cut"))
    push(tree)
    node.cli("repo", "optimize", path)
    assert node.commits(tmp_path / "merged", path) == commits


def test_a_power_cut_right_after_an_answer_loses_no_acknowledged_push(node, tmp_path):
    sizes = {"small": 500, "large": 1_200_000, "lfs.bin": 600_000}
    trees = {name: node.new_tree(tmp_path / name, f"cut/{name}") for name in sizes}
    acknowledged = {name: set() for name in sizes}
    is_over = threading.Event()

    def push_until_the_cut(name):
        try:
            while not is_over.is_set():
                commit = trees[name].commit("more", {name: os.urandom(sizes[name])})
                done = push(trees[name], check=False)
                assert done.returncode == 0 or is_over.is_set(), done.stderr
                if done.returncode == 0:
                    acknowledged[name].add(commit)
                if min(map(len, acknowledged.values())) >= 3:
                    break
        finally:
            is_over.set()
            node.guest.cut_power()

    with ThreadPoolExecutor(len(sizes)) as pool:
        list(pool.map(push_until_the_cut, sizes))

    node.come_back()
    for name, tree in trees.items():
        assert acknowledged[name] <= node.commits(tmp_path / "copies" / name, f"cut/{name}")
        tree.commit("after the cut")
        push(tree)
