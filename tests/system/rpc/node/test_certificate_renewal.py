"""Three nodes pass the expiry of their certificates and of their CA, and two never restart."""

import json
import shutil
import time

import pytest
from support.fake_time import FakeClock
from support.git import ENVIRONMENT
from support.nodes.machines import QUOREPO, Machines, can_make_machines
from support.waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.skipif(not can_make_machines(), reason="needs root and namespaces")

NAMES = ["n1", "n2", "n3"]
KINDS = {"ca_expires", "certificate_expires", "certificate_unusable"}


class Site:
    """A cluster, and a client with its own copy of the CA. They share one fake clock."""

    def __init__(self, machines, folder):
        self.machines, self.clock = machines, FakeClock(folder / "clock")
        self.work, self.ca = str(folder / "work"), folder / "ca.pem"
        machines.found(*NAMES)
        for name in NAMES:
            self.start(name)
        machines.wait_ready(*NAMES)
        shutil.copy(machines.ca(), self.ca)
        machines.cli("n1", "repo", "create", "app")
        machines.git("init", "-q", "-b", "main", self.work)

    def start(self, name):
        environment = {**self.clock.environment, "QUOREPO_LISTEN__SSH": "0.0.0.0:7425"}
        self.machines.start(name, [str(QUOREPO), "serve"], environment)

    def cli(self, *words):
        token = self.machines.folder("n1") / "secrets/admin-token"
        return self.machines.client(
            *self.clock.wrapper, str(QUOREPO), *words, "-o", "json", "--endpoint", "n1",
            "--ca-file", str(self.ca), "--token-file", str(token), check=False,
        )  # fmt: skip

    def wait_healthy(self, *kinds):
        def is_so():
            found = json.loads(self.cli("cluster", "health").stdout or "{}")
            problems = {one["kind"] for one in found.get("problems", ())} & KINDS
            assert (found.get("verdict"), problems) == ("healthy", set(kinds)), found
            return True

        eventually(is_so, what=f"healthy with {kinds}")

    def terms(self):
        return [group["term"] for group in json.loads(self.cli("status").stdout)["groups"]]

    def push(self, name):
        self.machines.git("-C", self.work, "commit", "-q", "--allow-empty", "-m", "more")
        self.machines.client(
            *self.clock.wrapper, "git", "-C", self.work, "push", self.machines.url(name, "app"),
            "main", **{**ENVIRONMENT, "GIT_SSL_CAINFO": str(self.ca)},
        )  # fmt: skip

    def host_keys(self):
        return set(
            self.machines.client("ssh-keyscan", "-T", "30", "-p", "7425", "n3").stdout.split()
        )


def test_certificates_and_the_ca_are_renewed_while_the_cluster_runs(tmp_path):
    with Machines(tmp_path / "m", NAMES) as machines, machines.told_on_failure():
        site = Site(machines, tmp_path)
        host_keys = site.host_keys()
        site.clock.set(days=3600)
        site.wait_healthy("ca_expires")
        terms = site.terms()
        for name in NAMES:
            reloads = machines.log(name).count("listener=peer")
            machines.run_on(name, [*site.clock.wrapper, str(QUOREPO), "certificate", "extend-ca"])
            deadline, is_reloaded = time.monotonic() + PATIENCE_S, False
            while not is_reloaded:  # not `eventually`, which would retry a failed push
                is_reloaded = machines.log(name).count("listener=peer") > reloads
                site.push(name)
                assert time.monotonic() < deadline
        site.wait_healthy()
        assert site.terms() == terms
        assert "is valid only until" in site.cli("cluster", "health").stderr

        shutil.copy(machines.ca(), site.ca)
        site.clock.set(days=4100)
        machines.kill("n3")
        site.start("n3")
        site.wait_healthy()
        site.push("n3")
        assert "ssh-ed25519" in host_keys
        assert site.host_keys() == host_keys

        # A node that the others refuse is named with the cause.
        machines.kill("n3")
        machines.run_on("n3", [str(QUOREPO), "certificate", "renew"])  # by the real clock
        machines.serve("n3")

        def names_the_cause():
            said = site.cli("cluster", "health").stdout
            for port in ("peer", "gRPC"):
                assert f"{port} port of n3 fails: certificate has expired" in said, said
            return True

        eventually(names_the_cause)
