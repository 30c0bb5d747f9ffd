"""Three nodes from `quorepo init` and a client, which all share one fake clock."""

import contextlib
import json
import shutil

from support.commands import Commands
from support.fake_time import FakeClock
from support.git import ENVIRONMENT
from support.nodes.machines import QUOREPO, Machines
from support.waiting import eventually

NAMES = ["n1", "n2", "n3"]


@contextlib.contextmanager
def ageing_site(folder, **settings):
    """`settings` are environment variables for the nodes."""
    with Machines(folder / "m", NAMES) as machines, machines.told_on_failure():
        site = Site(machines, folder, settings)
        with contextlib.closing(site.commands):
            yield site


class Site:
    """The client has its own copy of the CA."""

    def __init__(self, machines, folder, settings):
        self.machines, self.clock = machines, FakeClock(folder / "clock")
        self.folder, self.work, self.ca = folder, folder / "work", folder / "ca.pem"
        self.commands = Commands(lambda argv: machines.argv_beside([*self.clock.wrapper, *argv]))
        self._environment = {**self.clock.environment, **settings}
        machines.found(*NAMES)
        for name in NAMES:
            self.start(name)
        machines.wait_ready(*NAMES)
        shutil.copy(machines.ca(), self.ca)
        machines.git("init", "-q", "-b", "main", str(self.work))
        self.cli("repo", "create", "app", "--default-branch", "main")

    def start(self, name):
        self.machines.start(name, [str(QUOREPO), "serve"], self._environment)

    def on_node(self, name, *words):
        variables = [f"{key}={value}" for key, value in self._environment.items()]
        return self.machines.run_on(name, ["env", *variables, str(QUOREPO), *words], timeout_s=240)

    def cli(self, *words, check=True):
        token = self.machines.folder("n1") / "secrets/admin-token"
        return self.commands.run(
            *words, "-o", "json", "--endpoint", "n1", "--ca-file", self.ca, "--token-file", token,
            environment=self.clock.environment, check=check,
        )  # fmt: skip

    def git(self, *words):
        environment = {**ENVIRONMENT, "GIT_SSL_CAINFO": str(self.ca)}
        argv = [*self.clock.wrapper, "git", "-C", str(self.work), *words]
        return self.machines.client(*argv, **environment).stdout

    def push(self, name):
        self.git("commit", "-q", "--allow-empty", "-m", "more")
        self.git("push", self.machines.url(name, "app"), "main")

    def problems(self):
        """The findings of a healthy cluster, by kind. Fails if it is not healthy."""
        found = json.loads(self.cli("cluster", "health").stdout)
        assert found["verdict"] == "healthy", found
        return {one["kind"]: one for one in found["problems"]}

    def wait_healthy(self, *kinds):
        """Waits until these are the only findings about certificates."""

        def is_so():
            found = self.problems().keys()
            assert {kind for kind in found if kind.startswith(("ca_", "certificate_"))} == {*kinds}
            return True

        eventually(is_so, what=f"healthy with {kinds}")

    def terms(self):
        return [group["term"] for group in json.loads(self.cli("status").stdout)["groups"]]

    def host_keys(self):
        scanned = self.machines.client("ssh-keyscan", "-T", "30", "-p", "7425", "n3")
        return set(scanned.stdout.split())
