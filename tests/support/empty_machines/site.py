"""The deployment guide's machines, with a balancer and a silent node."""

import contextlib
import json
import re
import shutil
import uuid

from support.empty_machines import (
    CHECKOUT,
    NODES,
    point_name_at,
    public_address,
    run_shell,
)
from support.nodes.manual_pages import run_page, section, steps
from support.other_clients import installed
from support.waiting import eventually

GROUPS = {"nodes": NODES, "all": [*NODES, "git4", "laptop", "ops"]}
URL = "https://git.example.com:7420"
# On a terminal, the reader would answer their question.
ASKS = re.compile(
    r"quorepo (node (add|remove|replace|clear-disk-error)|repo delete|tier forget|restore)"
)


class Site:
    """The machines of the deployment guide, and `ops` for a balancer and timers."""

    def __init__(self, machines):
        self.machines = machines

    def on(self, name, command):
        return run_shell(self.machines, name, command)

    def laptop(self, command):
        return self.on("laptop", command)

    def follow(self, task, typed=None):
        """Runs a task's commands. `typed` has what the reader types in place of some words."""
        text = ASKS.sub(r"\g<0> --yes", section(task))
        for old, new in (typed or {}).items():
            assert old in text
            text = text.replace(old, new)
        assert list(steps(text))
        run_page(self.machines, text, GROUPS)

    def status(self):
        return json.loads(self.laptop("quorepo status -o json 2> /dev/null"))

    def start(self, name):
        self.on(name, "systemctl start quorepo")
        self.laptop(f"quorepo node wait {name}")

    def push(self, url=URL, git="git"):
        return self.laptop(f"{git} -C hello push {url}/team/hello main:{uuid.uuid4()}")

    def program(self, name):
        """Returns the folder in which the machines find a program of `make clients`."""
        copy = self.machines.root / "shared" / name
        if not copy.exists():
            shutil.copytree(installed(f"{name}/.complete").parent, copy, symlinks=True)
        return f"/run/shared/{name}"

    @contextlib.contextmanager
    def serving(self, name, command):
        """Runs a proxy for port 7420 on a machine, with the log /var/log/proxy."""
        pid = self.on(name, f"{command} > /var/log/proxy 2>&1 & echo $!")
        listeners = "ss -Hltn sport = 7420"
        try:
            eventually(lambda: self.on(name, listeners), timeout_s=10, what=command)
            yield
        finally:
            self.on(name, f"cat /var/log/proxy; kill {pid}")
            eventually(lambda: not self.on(name, listeners), what="the proxy stops")


def balancer(site, _lost=None):
    folder = site.program("haproxy-2.6.12")
    site.on("ops", "id haproxy || useradd haproxy")
    point_name_at(site.machines, ["ops"])
    haproxy = f"LD_LIBRARY_PATH=$(echo {folder}/usr/lib/*-linux-*) {folder}/usr/sbin/haproxy"
    return site.serving("ops", f"{haproxy} -n 100 -f {CHECKOUT}/deploy/haproxy/haproxy.cfg")


@contextlib.contextmanager
def silent(site, lost):
    machines = site.machines
    # As behind a router, no failed ARP request tells the clients that the machine is gone.
    [link] = json.loads(site.on(lost, "ip -json link show eth0"))
    for name in ("laptop", "ops"):
        for address in (machines.addresses[lost], public_address(machines, lost)):
            site.on(name, f"ip neighbour replace {address} lladdr {link['address']} dev eth0")
    machines.cut(lost)
    try:
        yield
    finally:
        machines.join(lost)
        site.laptop(f"quorepo node wait {lost}")
