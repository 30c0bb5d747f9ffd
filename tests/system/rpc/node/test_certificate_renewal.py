"""Three nodes pass the expiry of their certificates and of their CA, and two never restart."""

import shutil
import time

import pytest
from support.nodes.ageing import NAMES, ageing_site
from support.nodes.machines import QUOREPO, can_make_machines
from support.waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.skipif(not can_make_machines(), reason="needs root and namespaces")


def wait_for_push(site, name):
    """After a jump of the clock, fronts get the renewed certificate a second after the edge."""
    eventually(lambda: site.push(name) or True, what=f"a push to {name}")


def test_certificates_and_the_ca_are_renewed_while_the_cluster_runs(tmp_path):
    with ageing_site(tmp_path, QUOREPO_LISTEN__SSH="0.0.0.0:7425") as site:
        machines = site.machines
        host_keys = site.host_keys()
        site.clock.set(days=3600)
        site.wait_healthy("ca_expires")
        for name in NAMES:
            wait_for_push(site, name)
        terms = site.terms()
        for name in NAMES:
            reloads = machines.log(name).count("listener=peer")
            site.on_node(name, "certificate", "extend-ca")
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
        wait_for_push(site, "n3")
        assert "ssh-ed25519" in host_keys
        assert site.host_keys() == host_keys

        # A node that the others refuse is named with the cause.
        machines.kill("n3")
        machines.run_on("n3", [str(QUOREPO), "certificate", "renew"])  # by the real clock
        machines.serve("n3")

        def names_the_cause():
            said = site.cli("cluster", "health", check=False).stdout
            for port in ("peer", "gRPC"):
                assert f"{port} port of n3 fails: certificate has expired" in said, said
            return True

        eventually(names_the_cause)
