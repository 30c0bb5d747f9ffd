"""A demo whose clock can be wrong, whose certificates renew, and which gets its stores later."""

import contextlib
import shutil
from pathlib import Path

from support.demo import Demo, standing_still
from support.fake_time import FakeClock
from support.leave_nothing import descendants
from support.waiting import eventually


class ChangingSite(Demo):
    def __init__(self, folder, *options):
        super().__init__(folder / "demo", *options)
        self.has_tier = False
        self._startup = folder / "startup"
        self.clock = FakeClock(self._startup)
        shutil.copy(Path(__file__).with_name("slow_base_site.py"), self._startup)
        with (self._startup / "sitecustomize.py").open("a") as module:
            module.write("import slow_base_site\n")
        self._variables = self.clock.environment | {
            "QUOREPO_CLUSTER__TLS__CA_KEY_FILE": str(self.directory / "secrets/ca.key"),
            "QUOREPO_DELETION_PAUSE_S": "3",
        }
        self.wrapper = ["env", *(f"{name}={value}" for name, value in self._variables.items())]

    def restart(self, name, **environment):
        super().restart(name, **self._variables, **environment)

    def enable_tier(self):
        self.cli("tier", "enable", "--yes")
        self.has_tier = True

    @contextlib.contextmanager
    def writing_first_base(self, url):
        """Turns the backup on. Its first base uploads no pack until the block ends."""
        (self._startup / "hold").touch()
        self._variables["QUOREPO_BACKUP__URL"] = url
        for name in self.nodes:
            self.kill(name)
        for name in self.nodes:
            self.restart(name)
        try:
            self.wait_until_whole()
            eventually((self._startup / "held").exists, what="the first base begins")
            yield
        finally:
            (self._startup / "hold").unlink()

    def copy_disks(self, target):
        """Copies all nodes as of one moment, like a snapshot of their volumes."""
        processes = [pid for node in self.nodes.values() for pid in descendants(node.pid)]
        shutil.rmtree(target, ignore_errors=True)
        with standing_still(processes):
            return shutil.copytree(self.directory, target, ignore=shutil.ignore_patterns("*.pid"))

    def certificates(self):
        return {(self.directory / f"secrets/{name}.pem").read_bytes() for name in self.nodes}
