"""The data that released programs wrote, and a cluster that runs on a copy of it.

`fixtures/VERSION.tar.xz` has the data directories, configuration and throwaway secrets of three
nodes that were killed, their backup and tier, and `manifest.json`, which says what must be found.
n3 was drained, and killed earlier than the others. make_fixture.py writes these files.
"""

import asyncio
import datetime
import json
import os
import re
import tarfile
import time
from pathlib import Path
from typing import Any

import asyncssh
from support import node_logs
from support.demo import DemoNode
from support.fake_time import FakeClock

from quorepo.cluster.peer.certificates import CertifiedKey, extended_authority
from quorepo.rpc.cli.demo import demo_folder
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, Program

FOLDER = Path(__file__).with_name("fixtures")
# The releases' clock showed this time, so that the data is years old on any machine.
MADE_AT = int(datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC).timestamp())
# The members' stored addresses begin here, where no test listens (support/demo.py).
BASE_PORT = 32_100

# The last release of each format. The level decides what apply stores, so it counts as a format.
WITH_FIXTURES = list({(one.state_format, one.level): one for one in RELEASES}.values())


class FixtureDemo(MixedDemo):
    """A release's killed cluster, unpacked into `folder` and moved to free ports.

    No node runs at first. `with` starts all three, and ends them. Without it, start single nodes
    with `start_node`, and call `stop`. With `same_day`, the nodes' clock continues from the kill.
    """

    def __init__(
        self, folder: Path, version: str, program: Program = OURS, *, same_day: bool = False
    ) -> None:
        [self.release] = [one for one in RELEASES if one.version == version]
        with tarfile.open(FOLDER / f"{version}.tar.xz") as archive:
            archive.extractall(folder, filter="tar")
        for path in folder.rglob("*"):
            os.utime(path)  # as in a copy; a fake clock shifts these times too
        self.folder = folder
        self.manifest: dict[str, Any] = json.loads((folder / "manifest.json").read_text())
        self.archive = folder / "archive"

        if same_day:
            clock = FakeClock(folder / "clock")
            clock.set(seconds=self.manifest["killed_at"] + 60 - time.time())
            program = program.under(clock)
        super().__init__(folder / "demo", program)
        self.token = (self.directory / "secrets/admin-token").read_text().strip()
        for number in range(3):
            self._move(f"n{number + 1}", self.base_port + 10 * number)
        self.programs = dict.fromkeys(self.nodes, program)
        if not same_day:
            self._renew_certificates()
        node_logs.watch(folder, "*.restart.log")

    def start(self) -> None:
        """Starts all nodes, and waits for those that are not drained."""
        for name in self.nodes:
            self.start_node(name)
        try:
            self.wait_ready("n1", "n2")
        except BaseException:
            self.stop()
            raise

    def undrain(self) -> None:
        """Puts n3 back into service."""
        self.cli("node", "undrain", "n3")
        self.wait_ready("n3")

    def stop(self) -> None:
        for name in list(self._restarted):
            self.kill(name)
        node_logs.read()

    def _move(self, name: str, first_port: int) -> None:
        """Gives a node's configuration the new folder and ports, as after a move of all nodes."""
        node = demo_folder.DemoNode(name, self.directory, first_port)
        text = node.config.read_text().replace(self.manifest["folder"], str(self.folder))
        shift = self.base_port - BASE_PORT
        text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) + shift), text)
        node.config.write_text(_with_listed_host_key(text))
        node.pid_file.parent.mkdir(exist_ok=True)
        self.nodes[name] = DemoNode(
            name, 0, node.argv, f"http://{node.http}", node.grpc,
            f"http://{node.metrics}/metrics", node.data_dir,
        )  # fmt: skip

    def _renew_certificates(self) -> None:
        """Extends the CA and issues new certificates, as the operator would have done by now."""
        secrets = self.directory / "secrets"
        now = datetime.datetime.now(datetime.UTC)
        authority = CertifiedKey(
            (secrets / "ca.pem").read_bytes(), (secrets / "ca.key").read_bytes()
        )
        (secrets / "ca.pem").write_bytes(extended_authority(authority, now))
        demo_folder.provide_certificates(secrets, list(self.nodes), now)


def _with_listed_host_key(config: str) -> str:
    """Moves `ssh.host_key_file` into `ssh.host_key_files`, as the changelog asks."""
    keys = r"(?m)^host_key_file = (.*)(?:\nhost_key_files = \[(.*)\])?"
    return re.sub(keys, r"host_key_files = [\1, \2]", config)


def host_keys_at(address: str) -> list[str]:
    """Returns the fingerprints of the keys that a node offers over SSH."""
    host, port = address.rsplit(":", 1)

    async def offered(kind: str) -> list[str]:
        try:
            key = await asyncssh.get_server_host_key(
                host, int(port), server_host_key_algs=[kind], config=None
            )
        except asyncssh.KeyExchangeFailed:
            return []
        return [key.get_fingerprint()]

    return asyncio.run(offered("ssh-ed25519")) + asyncio.run(offered("ecdsa-sha2-nistp256"))
