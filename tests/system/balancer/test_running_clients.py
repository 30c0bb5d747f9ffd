"""Running clients behind the shipped HAProxy file survive maintenance and lost nodes.

Each program of busy_clients/ has its own repository, and prints `wrote`, `read` and `saw` with each
commit. The waits are those of docs/network.md; `pytest -s` prints the measured ones.
"""

import collections
import contextlib
import itertools
import os
import shutil
import signal
import statistics
import subprocess
import threading
import time
import uuid
from pathlib import Path

import pytest
from released.program import RELEASES, provide
from support.api_projects import build_go, go_example, typescript_project
from support.empty_machines import NODES, can_make_empty_machines, empty_machines, shell
from support.empty_machines.site import GROUPS, URL, Site, balancer, silent
from support.nodes.manual_pages import (
    GIT_FOR_EACH_NODE,
    deployment_guide,
    run_page,
    run_steps,
    section,
    steps,
)
from support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not can_make_empty_machines(), reason="needs root and namespaces"),
]

PROGRAMS = "/run/shared/programs"
PYTHON = f"/opt/quorepo/bin/python {PROGRAMS}/client.py"
COMMANDS = {
    "python": PYTHON,
    "grpc-released": f"env PYTHONPATH={PROGRAMS}/released {PYTHON}",
    "typescript": f"{shutil.which('node')} {PROGRAMS}/client.js",
    "go": f"{PROGRAMS}/go/app {URL}",
    "grpc-go": f"{PROGRAMS}/go/app https://git.example.com:7421",
    "git-https": f"bash {PROGRAMS}/client.sh {URL}",
    "git-ssh": f"bash {PROGRAMS}/client.sh ssh://git@git.example.com:7425",
}
SETTINGS = """\
export {QUOREPO_CA_FILE,NODE_EXTRA_CA_CERTS,SSL_CERT_FILE}=$HOME/prod/ca.pem GRPC_VERBOSITY=ERROR
export QUOREPO_TOKEN=$(cat prod/secrets/admin-token)
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory, pytestconfig):
    folder = typescript_project(tmp_path_factory)
    shutil.copytree(Path(__file__).with_name("busy_clients"), folder, dirs_exist_ok=True)
    example = go_example("main.go").replace("func main()", "func example()")
    build_go(folder / "go", {"page.go": example, "main.go": (folder / "client.go").read_text()})
    released = provide(RELEASES[-1], pytestconfig.cache.mkdir("released")).tree
    shutil.copytree(released, folder / "released", symlinks=True)
    return folder


@pytest.fixture(scope="module", params=[0, 2], ids=["no_fronts", "fronts"])
def site(request, programs, tmp_path_factory):
    names = [*NODES, "laptop", "ops"]
    with empty_machines(tmp_path_factory.mktemp("rolling") / "m", names) as machines:
        site = Site(machines)
        shutil.copytree(programs, machines.root / "shared/programs", symlinks=True)
        site.laptop("mkdir .ssh; ssh-keygen -t ed25519 -N '' -f .ssh/id_ed25519")
        variables = f"QUOREPO_NODE__STOP_DELAY_S=10 QUOREPO_WORKERS__FRONTS={request.param}"
        for name in NODES:
            site.on(name, f"echo {variables} > /run/quorepo.env")
        run_page(machines, deployment_guide("Check a cluster"), GROUPS | {"all": names})
        site.laptop(GIT_FOR_EACH_NODE)
        site.follow("retransmit")
        with balancer(site):
            yield site


class BusyClient:
    """A running program, and its lines with their times."""

    def __init__(self, site, name, stack):
        self.name = name
        self.path = f"{name}-{uuid.uuid4()}"
        self.lines = []
        site.laptop(f"quorepo repo create {self.path} --default-branch main")
        lfs = site.program("git-lfs-3.7.1")
        script = f"{SETTINGS}PATH={lfs}/bin:$PATH exec {COMMANDS[name]} {self.path}"
        self._process = subprocess.Popen(**shell(site.machines, "laptop", script), process_group=0)
        stack.enter_context(self._process)
        reader = threading.Thread(target=self._read)
        reader.start()
        stack.callback(reader.join)
        stack.callback(os.killpg, self._process.pid, signal.SIGKILL)

    def _read(self):
        for line in self._process.stdout:
            self.lines.append((time.monotonic(), *line.strip().partition(" ")[::2]))

    def said(self, word):
        """Returns the rest of each line that begins with the word. Fails after any error."""
        lines = list(self.lines)
        known = ("wrote", "read", "saw", "failed", "done")
        if errors := [" ".join(line[1:]) for line in lines if line[1] not in known]:
            pytest.fail("\n".join([self.name, *errors]))
        return [rest for _, first, rest in lines if first == word]

    def longest_wait_s(self):
        """Returns the longest delay of an event, or of an operation beyond its usual time."""
        is_git = self.name.startswith("git")
        ends = [(at, word) for at, word, _ in self.lines if is_git or word != "saw"]
        times = collections.defaultdict(list)
        for (before, _), (after, word) in itertools.pairwise(ends):
            times[word].append(after - before)
        waits = times.pop("failed", [])
        waits += [max(each) - statistics.median(each) for each in times.values()]
        if not is_git:
            seen = {oid: at for at, word, oid in reversed(self.lines) if word == "saw"}
            waits += [seen[oid] - at for at, word, oid in self.lines if word == "wrote"]
        return round(max(waits), 1)


def wait_for_progress(clients):
    """Waits until each client has begun a new write, and has seen it."""
    for client, count in [(client, len(client.said("wrote"))) for client in clients]:
        eventually(lambda c=client, n=count: len(set(c.said("saw"))) > n + 1, what=client.name)


@contextlib.contextmanager
def busy_clients(site):
    """Runs all clients. Each write must then be stored once, read back, and seen in order."""
    site.laptop("rm -f stop")
    with contextlib.ExitStack() as stack:
        clients = [BusyClient(site, name, stack) for name in COMMANDS]
        wait_for_progress(clients)
        yield clients
        site.laptop("touch stop")
        for client in clients:
            eventually(lambda c=client: c.said("done") and c.said("wrote")[-1] in c.said("saw"))
    for client in clients:
        site.laptop(f"git clone -q --bare {URL}/{client.path}")
        stored = site.laptop(f"git --git-dir {client.path}.git rev-list --reverse main").split()
        print(
            client.name, len(stored), "writes", client.longest_wait_s(), "s", client.said("failed")
        )
        assert stored == client.said("wrote") == client.said("read")
        assert stored == list(dict.fromkeys(client.said("saw")))


def test_no_client_notices_that_all_nodes_are_drained_and_restarted(site):
    with busy_clients(site) as clients:
        for name in NODES:
            drain, undrain = steps(section("drain").replace("git2", name))
            run_steps(site.machines, [drain], GROUPS)
            push = f"git -C hello push https://{name}.example.com:7420/team/hello main:$RANDOM"
            eventually(lambda p=push: "is drained" in site.laptop(f"sleep 1; {p} || true"))
            wait_for_progress(clients)  # before the restart frees a client that is stuck
            site.on(name, "systemctl restart quorepo")
            run_steps(site.machines, [undrain], GROUPS)
            site.laptop(f"quorepo node wait {name}")
        wait_for_progress(clients)
    for client in clients:
        assert not client.said("failed")
        assert client.longest_wait_s() <= (10 if client.name.startswith("grpc") else 5), client.name


@contextlib.contextmanager
def cut_off(site, lost):
    with contextlib.ExitStack() as stack:
        stack.callback(site.laptop, f"quorepo node wait {lost}")
        for other in set(NODES) - {lost}:
            site.machines.silence(lost, other)
            stack.callback(site.machines.let_speak, lost, other)
        yield


@pytest.mark.parametrize(("fault", "limit_s"), [(cut_off, 30), (silent, 45)])
def test_all_clients_fail_over_from_a_lost_node_in_time(site, fault, limit_s):
    with busy_clients(site) as clients:
        for name in NODES:  # so that each connection is hit
            with fault(site, name):
                wait_for_progress(clients)
    for client in clients:
        is_git = client.name.startswith("git")
        assert client.longest_wait_s() <= (45 if is_git else limit_s), client.name
