"""A renamed machine, lost TLS files and differing secrets each get a message with their cause."""

import asyncio
import contextlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from support.bad_inodes import make_unreadable
from support.core_parts import peer_clients
from support.peer_certificates import credentials_of
from support.peer_nodes import wait_until

from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.members.formation import SHARE_ONE_INIT, Formation, FormationPlan, voter
from quorepo.cluster.peer.authority import make_bootstrap_secret
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.node_config import load_config, load_peer_credentials
from quorepo.rpc.node.enrol import enrol
from quorepo.rpc.node.file_checks import file_problems, file_warnings
from quorepo.rpc.node.init import InitPlan, initialize
from quorepo.storage.errors import ConfigError


class Machine:
    """A node's folder after `quorepo init` without --name, on a machine called git1."""

    def __init__(self, folder, monkeypatch, founders=()):
        self._monkeypatch = monkeypatch
        self.rename("git1")
        plan = InitPlan(not founders, len(founders) or None, founders, None, "localhost", 7420)
        self.path = initialize(folder, plan).config
        self.tls, self.data = folder / "tls", folder / "data"

    def rename(self, host):
        self._monkeypatch.setattr("socket.gethostname", lambda: host)

    @property
    def config(self):
        return load_config(self.path)

    def start(self):
        """Does what a start does before it runs its processes."""
        enrol(self.config, self.path)
        return load_peer_credentials(self.config)

    def form_cluster(self, *others):
        self.start()
        self.data.mkdir()
        own = NodeIdentity.open(self.data, "git1")
        replicas = [voter("git1", own.replica_id, "git1:1")]
        replicas += [voter(name, f"{name}@1", f"{name}:1") for name in others]
        own.joined("c1", log_pb2.Configuration(replicas=replicas)).save(self.data)

    def doctor(self, run, *numbers):
        report = json.loads(run("doctor", "--config", str(self.path), "-o", "json").stdout)
        return [one for one in report["findings"] if one["number"] in numbers]


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path / "node", monkeypatch)


@pytest.mark.parametrize("lost", [None, "tls", "data"])
def test_changed_host_name_is_reported_and_the_advised_setting_fixes_it(machine, run, lost):
    machine.form_cluster()
    if lost:
        shutil.rmtree(machine.path.parent / lost)
    machine.rename("ip-10-0-3-7.example.com")

    with pytest.raises(ConfigError, match="the host name has changed") as refusal:
        machine.start()
    assert "Never do that on a copy" in refusal.value.next_step
    assert file_problems(machine.config) == [str(refusal.value)]
    assert [one["next_step"] for one in machine.doctor(run, 7)] == [refusal.value.next_step]

    line = 'name = "git1"'
    assert line in refusal.value.next_step
    machine.path.write_text(machine.path.read_text().replace("[node]", f"[node]\n{line}"))
    assert machine.start().node == "git1"


def test_doctor_advises_checking_the_mounts_if_the_disk_belongs_to_another_node(machine, run):
    machine.start()
    machine.data.mkdir(mode=0o700)
    NodeIdentity.open(machine.data, "git2")

    machine.start()
    (finding,) = machine.doctor(run, 2)
    assert "check the mounts" in finding["next_step"]


def test_founding_node_that_lost_its_tls_files_refuses_to_start_until_the_ca_is_restored(
    machine, run, tmp_path
):
    machine.form_cluster("git2", "git3")
    ca = machine.start().ca_pem
    of_a_member = machine.tls.rename(tmp_path / "tls")

    with pytest.raises(ConfigError, match="already forms a cluster with git2, git3") as refusal:
        machine.start()
    assert not machine.tls.exists()
    assert file_problems(machine.config) == [str(refusal.value)]
    assert [one["severity"] for one in machine.doctor(run, 7)] == ["error"]

    machine.tls.mkdir()
    for name in ("ca.pem", "ca.key"):
        shutil.copy(of_a_member / name, machine.tls)
    assert run("certificate", "renew", "--config", str(machine.path)).exit_code == 0
    assert machine.start().ca_pem == ca


def test_a_lone_node_that_lost_its_tls_files_starts_with_a_warning(machine, caplog):
    machine.form_cluster()
    assert "new CA" not in caplog.text
    shutil.rmtree(machine.tls)

    machine.start()
    assert "creates a new CA" in caplog.text


def test_bootstrap_secret_replaced_after_the_first_start_gets_a_warning(tmp_path, monkeypatch):
    machine = Machine(tmp_path / "node", monkeypatch, ("git1:1", "git2:1"))
    first = machine.start()
    assert not list(file_warnings(machine.config))
    machine.config.cluster.bootstrap_secret_file.write_bytes(make_bootstrap_secret())

    (warning,) = file_warnings(machine.config)
    for name in ("ca.pem", "node.pem"):
        assert str(machine.tls / name) in warning.partition("delete")[2]
        (machine.tls / name).unlink()
    assert machine.start().ca_pem != first.ca_pem
    assert not list(file_warnings(machine.config))


@pytest.fixture
def founder_of_another_init():
    """The address of a peer port with a certificate from another CA."""
    _, key, certificate = credentials_of("git2").pems
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        port = server.add_secure_port(
            "127.0.0.1:0", grpc.ssl_server_credentials([(key, certificate)])
        )
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


async def test_founders_with_different_secrets_are_told_to_share_one(
    tmp_path, monkeypatch, run, caplog, founder_of_another_init
):
    founders = ("localhost:7423", founder_of_another_init)
    machine = Machine(tmp_path / "node", monkeypatch, founders)
    clients = peer_clients(machine.start())
    assert [one["next_step"] for one in machine.doctor(run, 11)] == [SHARE_ONE_INIT]

    machine.data.mkdir()
    plan = FormationPlan(peer_address=founders[0], expect=2, contacts=founders)
    formation = Formation(NodeIdentity.open(machine.data, "git1"), machine.data, plan, clients)
    forming = asyncio.create_task(formation.run())
    try:
        await wait_until(lambda: SHARE_ONE_INIT in caplog.text)
    finally:
        forming.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await forming
        await clients.close()


def test_unreadable_tls_files_are_named_and_not_replaced(machine):
    machine.form_cluster()
    keys = "certificate_file", "ca_file", "ca_key_file"
    paths = [make_unreadable(getattr(machine.config.cluster.tls, key)) for key in keys]

    with pytest.raises(OSError, match=paths[0].name):
        machine.start()
    assert paths[0].name in "".join(file_problems(machine.config))
    assert all(path.is_symlink() for path in paths)
