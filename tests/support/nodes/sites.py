"""Machines at several sites, with slow links between them. TCP is the kernel's own. Needs root.

    with cluster_at_sites(tmp_path, learners=["far"]) as sites:
        sites.link("n1 n2 n3 | far", rtt_s=0.12, mbit=20)
        sites.git("ls-remote", sites.url("far", "app"))

The clients are near to every machine.
"""

import contextlib
import itertools
import json
import os
import subprocess
import sys
from unittest import mock

import pytest

from support.nodes import slow_links
from support.nodes.machines import QUOREPO, STATE, Machines, can_make_machines, joins
from support.waiting import PATIENCE_S, eventually

# With these a busy machine causes no election.
CALM = {
    "raft.election_timeout_s_min": 3,
    "raft.election_timeout_s_max": 5,
    "raft.leader_fallback_timeout_s": 8,
}
_FAR = "via 10.99.0.254 congctl cubic metric 9"  # the metric lets `silence` win
_ROUTER = """cd /proc/sys/net/ipv4; echo 1 > ip_forward
echo 0 | tee conf/*/rp_filter conf/*/send_redirects"""


class Sites(Machines):
    """Machines whose packets to another site pass through `slow_links`."""

    _relay = None
    _routes = frozenset()

    def __exit__(self, *_):
        if self._relay:
            self._relay.communicate(timeout=PATIENCE_S)
        super().__exit__()

    def link(self, sites="", *, rtt_s=0.12, mbit=0, loss=0.0, queue_s=0.12):
        """Places the machines, as in "n1 n2 | n3"; one that is not named is near to all.

        Each pair of sites shares one link, which `mbit=0` leaves unlimited. It drops the share
        `loss` of the packets, and those that would wait longer than `queue_s`.
        """
        site = {name: n for n, names in enumerate(sites.split("|")) for name in names.split()}
        self._ask([{self.addresses[m]: n for m, n in site.items()}, rtt_s, mbit, loss, queue_s])
        routes = {(a, b) for a, b in itertools.permutations(site, 2) if site[a] != site[b]}
        for name, other in routes ^ self._routes:
            verb = "add" if (name, other) in routes else "del"
            self._ip(name, f"route {verb} {self.addresses[other]}/32 {_FAR}")
        self._routes = routes

    def carried(self, source=None, target=None):
        """Returns the bytes that have crossed a link from `source` to `target`; None means any."""
        return sum(
            size
            for (start, end), size in self._ask(None)
            if (source is None or start == self.addresses[source])
            and (target is None or end == self.addresses[target])
        )

    def _ask(self, arguments):
        if self._relay is None:
            self._relay = subprocess.Popen(
                self.argv_beside([sys.executable, "-I", slow_links.__file__]),
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )  # fmt: skip
            self._ask(None)  # the device exists once the relay answers
            self.client("sh", "-ec", _ROUTER)
            self._ip("lab", "link set wan txqueuelen 10000 up")
            self._ip("lab", "route add default dev wan table 9", "rule add iif br0 table 9")
        print(json.dumps(arguments), file=self._relay.stdin, flush=True)
        return json.loads(self._relay.stdout.readline())

    def add_learner(self, name):
        """Starts a node that joins as a learner, and does not wait for it."""
        first, token = self.names[0], self.folder(name) / "secrets" / "join-token"
        self.run_on(name, [str(QUOREPO), "init", STATE, *joins([first])])
        self.cli(first, "node", "token", "--node", name, "--learner", "--file", str(token))
        self.serve(name)

    def api(self, name, call, check=True, **request):
        """Returns a node's answer to a call such as "ClusterService/GetStatus", as JSON."""
        token = self._given("secrets/admin-token").read_text().strip()
        done = self.client(
            "curl", "-sS", "--fail-with-body", "--noproxy", "*", "--cacert", str(self.ca()),
            "--oauth2-bearer", token, "-H", "Quorepo-Bytes: text", "--json", json.dumps(request),
            f"https://{name}:7420/quorepo.v1.{call}", check=check,
        )  # fmt: skip
        return json.loads(done.stdout)

    def leaders(self, name):
        """Returns the leader of each group, as a node sees it."""
        status = self.api(name, "ClusterService/GetStatus", this_node_only=True)
        return [group.get("leader") for group in status["groups"]]

    def lead(self, name, group=None):
        """Makes a node the leader of one group, or of both."""
        request = {"to_node": name} if group is None else {"to_node": name, "group": group}

        def leads():
            self.api(name, "ClusterService/TransferLeader", check=False, **request)
            leaders = self.leaders(name)
            return set(leaders if group is None else [leaders[group]]) == {name}

        eventually(leads, what=f"{name} as the leader")


@contextlib.contextmanager
def cluster_at_sites(
    folder, voters=("n1", "n2", "n3"), learners=(), spare=(), settings=CALM, far=""
):
    """Yields `Sites` with a ready cluster, which the first voter leads.

    All links are fast, unless `far` places the machines as `link` does before they start.
    A push creates its repository. The `spare` machines run nothing yet.
    """
    if not can_make_machines():
        pytest.skip("needs root and network namespaces")
    environment = {
        "QUOREPO_" + key.upper().replace(".", "__"): str(value)
        for key, value in {"push.create_on_push": "true", **settings}.items()
    }
    with (
        mock.patch.dict(os.environ, environment),
        Sites(folder / "machines", [*voters, *learners, *spare]) as sites,
        sites.told_on_failure(),
    ):
        sites.found(*voters)
        if far:
            sites.link(far)
        sites.serve(*voters)
        sites.wait_ready(*voters)
        for name in learners:
            sites.add_learner(name)
        sites.wait_ready(*learners)
        sites.lead(voters[0])
        yield sites
