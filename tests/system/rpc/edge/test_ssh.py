"""git over SSH on a real cluster: any node, one host key, and a leader that dies."""

import datetime
import json
import shutil
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from support.demo import Demo
from support.git import WorkTree, git
from support.nodes.follower import Machines
from support.ssh import make_key, needs_openssh, scanned_host_keys, with_key

from quorepo.cluster.peer.certificates import authority_of_key
from quorepo.storage.disk.layout import write_durably

pytestmark = [pytest.mark.system, needs_openssh]

STORAGE = 1


def test_every_node_serves_ssh_as_the_same_host(tmp_path: Path, work: WorkTree) -> None:
    key = tmp_path / "key"
    make_key(key)
    # The first answer is remembered for the whole cluster, as behind one name.
    environment = with_key(key, "HostKeyAlias=cluster")
    with Demo(tmp_path / "demo", "--ssh-key", f"{key}.pub") as demo:
        served = {node["name"]: node["ssh"] for node in demo.status()["nodes"]}
        told = json.loads(demo.cli("node", "info", "n2", "-o", "json").stdout)
        assert told["ssh"] == served["n2"]

        def url(name: str) -> str:
            return f"ssh://git@{served[name]}/team/repo"

        first = work.commit("first")
        work.git("push", "--quiet", url("n1"), "main", environment=environment)
        for name in demo.nodes:
            told = git("ls-remote", url(name), "refs/heads/main", environment=environment).stdout
            assert told.split()[0] == first
        assert len(key.with_suffix(".hosts").read_text().splitlines()) == 1
        leader = demo.leader(STORAGE)
        demo.kill(leader)
        second = work.commit("second")
        left = [name for name in demo.nodes if name != leader]
        work.git("push", "--quiet", url(left[0]), "main", environment=environment)
        told = git("ls-remote", url(left[1]), "refs/heads/main", environment=environment).stdout
        assert told.split()[0] == second


class SshMachines(Machines):
    def init(self, name, *options):
        super().init(name, *options)
        self.edit(name, "^# ssh = ", "ssh = ")

    def host_keys(self, name):
        self.health(name)
        self.cli("node", "wait", name, at=name)
        return scanned_host_keys(self.address(name, 5))


@pytest.mark.parametrize("has_old_ca", [False, True])
def test_joined_and_restored_nodes_offer_the_first_nodes_host_keys(tmp_path, has_old_ca):
    with SshMachines(tmp_path) as machines:
        machines.prepare_founder("a")
        if has_old_ca:
            now = datetime.datetime.now(datetime.UTC)
            authority = authority_of_key(ec.generate_private_key(ec.SECP256R1()), now)
            (tmp_path / "a/tls").mkdir()
            write_durably(tmp_path / "a/tls/ca.key", authority.key_pem)
            write_durably(tmp_path / "a/tls/ca.pem", authority.certificate_pem)
        machines.start("a")
        keys = machines.host_keys("a")
        assert len(keys) == (1 if has_old_ca else 2)
        machines.join("b", "a")
        assert machines.host_keys("b") == keys
        machines.cli("backup", "now", at="a")
        machines.kill("a")
        machines.kill("b")

        saved = (tmp_path / "a").rename(tmp_path / "saved")
        machines.prepare_founder("a")
        shutil.copytree(saved / "tls", tmp_path / "a/tls")
        machines.cli("restore", "--config", "a/quorepo.toml", "--yes")
        machines.start("a")
        assert machines.host_keys("a") == keys
