"""The image and the compose file under a real Docker, by the steps of deploy/README.md."""

import re
import shlex

import pytest
from support import node_logs
from support.suites import ROOT

from hosts.disks import CHECKOUT, Disk, needs_guest
from hosts.guest import Guest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000), needs_guest]

CONTAINERS = "quorepo-n1-1 quorepo-n2-1 quorepo-n3-1"


def make_disk(folder):
    disk = Disk(folder)
    disk.add_image("image.tar")
    disk.write("etc/sudoers.d/ada", "ada ALL=NOPASSWD: ALL\n")
    disk.write("etc/gitconfig", "[user]\nname = Ada\nemail = ada@example.com\n")
    disk.run("useradd --create-home --shell /bin/bash --groups docker ada")
    disk.finish()


@pytest.fixture
def guest(tmp_path):
    make_disk(tmp_path)
    with Guest(tmp_path) as guest:
        guest.boot()
        guest.run("docker load --input /image.tar")
        yield guest
        logs = guest.run("for one in $(docker ps --all --quiet); do docker logs $one 2>&1; done")
        print(logs)
        node_logs.search("docker logs", logs)


def as_ada(guest, script):
    """She may use Docker and sudo, and cannot write into the checkout."""
    return guest.run(f"cd {CHECKOUT}; runuser -u ada -- bash -exc {shlex.quote(script)}")


def test_documented_steps_give_three_healthy_containers_that_accept_a_push(guest):
    page = (ROOT / "deploy/README.md").read_text(encoding="utf-8")
    as_ada(guest, "".join(re.findall(r"(?ms)^```sh\n(.*?)^```", page)))
    assert as_ada(guest, "git -C ~/git-cluster/copy log --format=%s") == "first commit"

    def states(field):
        return guest.run(f"docker inspect --format '{{{{{field}}}}}' {CONTAINERS}").split()

    assert states(".State.Health.Status") == ["healthy"] * 3
    assert states(".RestartCount") == ["0"] * 3
    inside = "docker exec quorepo-n1-1"
    assert guest.run(f"{inside} ls secrets").split() == ["bootstrap-secret", "tokens"]

    imports = guest.run(f"{inside} python -v -m quorepo.rpc.node.healthcheck 2>&1")
    sources = re.findall(r"(?m)^# code object from '?([^'\n]+)", imports)
    assert sources
    assert [one for one in sources if not one.endswith(".pyc")] == [], "compiled at every start"

    as_ada(guest, "cd ~/git-cluster; docker compose stop")
    assert states(".State.ExitCode") == ["0"] * 3
