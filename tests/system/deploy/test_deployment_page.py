"""The deployment guide builds a cluster that survives a lost node, and the other guides operate it.

Each command runs on the machine that its prompt names, and prints what the page shows. The tests of
names and addresses come first, with machines of their own. The others share one cluster, in this
file's order. `pytest -s` prints the transcript and the failover times.
"""

import contextlib
import json
import shutil
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from released.program import RELEASES, provide
from support.empty_machines import (
    CHECKOUT,
    NODES,
    can_make_empty_machines,
    empty_machines,
    point_name_at,
    public_address,
    separate_installation,
)
from support.empty_machines.networks import Dns, Network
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

from quorepo import __version__
from quorepo.cluster.state.levels import LEVEL

pytestmark = pytest.mark.skipif(
    not can_make_empty_machines(),
    reason="needs root, namespaces and a Python that all can run",
)

BY_NAME = (
    "quorepo --endpoint git.example.com --ca-file prod/ca.pem --token-file prod/secrets/admin-token"
)
STATE = "/var/lib/quorepo"
ARCHIVE, KEY = "file:///mnt/quorepo-backup", "/run/shared/key"


# ---- names and addresses

NETWORKS = {
    "search-domain": Network(search="example.com"),
    "no-full-name": Network(hosts_line="127.0.1.1 {0}", search="example.com"),
    "ipv6": Network(versions=(6,)),
    "full-names-dual-stack": Network(hostname="{0}.example.com", hosts_line="", versions=(4, 6)),
    "silent-ipv6": Network(versions=(4, 6), drops_ipv6=True),
}


@contextlib.contextmanager
def six_steps(folder, network):
    """Follows the guide's numbered steps on new machines."""
    names = [*NODES, "git4", "laptop"]
    with empty_machines(folder / "m", names) as machines:
        site = Site(machines)
        with Dns(site, network).serving() as zone:
            run_page(machines, deployment_guide(), GROUPS | {"all": names})
            site.laptop(GIT_FOR_EACH_NODE)
            yield site, zone


def push_megabytes(site, host):
    """A pack of this size travels between the nodes outside Raft's messages."""
    site.laptop("cd hello; head -c 4M /dev/urandom > large; git add large; git commit -m large")
    site.laptop(f"git -C hello push https://{host}.example.com:7420/team/hello main")


def assert_clones(site, host):
    url = f"https://{host}.example.com:7420/team/hello"
    site.laptop(f"rm -rf copy; git clone {url} copy; cmp hello/large copy/large")


def assert_protected_and_backed_up(site):
    """Checks what the guide's first sentence promises."""
    rewrite = f"git -C hello push --force {URL}/team/hello $(git -C hello commit-tree -m x main:)"
    assert "prohibited by rule" in site.laptop(f"{rewrite}:refs/heads/main || true")

    archive = f"--from {ARCHIVE} --key-file prod/secrets/backup-key"
    assert "team/hello" in site.laptop(f"quorepo backup list {archive} --repositories")


def wait_for_problems(site, *kinds):
    """Waits until health has only these kinds of problems, and returns its advice."""

    def health():
        printed = site.laptop("quorepo cluster health -o json 2> /dev/null || true")
        assert printed
        assert {one["kind"] for one in json.loads(printed)["problems"]} == set(kinds), printed
        return printed

    return eventually(health, what=f"the problems {kinds}")


@pytest.mark.parametrize(
    "network",
    [
        pytest.param(Network(), id="debian"),
        *(pytest.param(one, id=name, marks=pytest.mark.slow) for name, one in NETWORKS.items()),
    ],
)
def test_the_guide_works_on_ordinary_hosts(tmp_path, network):
    with six_steps(tmp_path, network) as (site, _zone):
        assert_protected_and_backed_up(site)
        push_megabytes(site, "git")

        # After a refusal, an old curl waits two minutes for the silent IPv6 address.
        site.laptop("sysctl net.ipv4.tcp_syn_retries=1")
        leader = site.status()["groups"][-1]["leader"]
        with refused(site, leader):
            assert_clones(site, "git")
            push_megabytes(site, "git")
        assert_clones(site, leader)

        site.follow("join")
        assert_clones(site, "git4")
        push_megabytes(site, "git4")
        wait_for_problems(site)

        if "." not in network.hostname:  # the certificates also have the short name
            site.on("git1", f"curl -fsS --cacert {STATE}/tls/ca.pem https://git1:7420/healthz")


@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 6])
def test_nodes_survive_a_dns_outage_and_follow_a_changed_address(tmp_path, version):
    with six_steps(tmp_path, Network(versions=(version,))) as (site, zone):
        typo = "--endpoint typo.example.com:7421 --ca-file prod/ca.pem"
        assert "(unknown host)" in site.laptop(f"QUOREPO_TOKEN=x quorepo {typo} repo list || true")

        with zone.outage():
            with refused(site, "git3"):
                push_megabytes(site, "git2")
            assert_clones(site, "git3")
            push_megabytes(site, "git3")
            wait_for_problems(site, "dns_stalled", "name_unresolved")
        wait_for_problems(site)

        zone.move("git2")
        site.laptop("quorepo node wait git2")
        wait_for_problems(site)
        push_megabytes(site, "git2")
        assert_clones(site, "git1")


@pytest.mark.slow
def test_node_with_an_unresolvable_hostname_joins_and_health_advises_advertise_host(tmp_path):
    with six_steps(tmp_path, Network(hosts_line="127.0.1.1 {0}")) as (site, _zone):
        push_megabytes(site, "git")
        site.follow("join")
        assert_clones(site, "git4")
        assert "on git4, set advertise.host" in wait_for_problems(site, "name_unresolved")
        for name in ("git1", "git4"):
            doctor = f"runuser -u quorepo -- quorepo doctor --config {STATE}/quorepo.toml -o json"
            assert "on git4, set advertise.host" in site.on(name, f"cd /; {doctor} || true")

        site.on("git4", f"sed -i 's/^# host = .git1/host = \"git4/' {STATE}/quorepo.toml")
        site.on("git4", "systemctl restart quorepo")
        site.laptop("quorepo node wait git4")
        wait_for_problems(site)


# ---- the shared cluster


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    """Four nodes, after the deployment guide, a join and new certificates."""
    with empty_machines(tmp_path_factory.mktemp("guides") / "m", GROUPS["all"]) as machines:
        site = Site(machines)
        site.laptop("mkdir .ssh; ssh-keygen -t ed25519 -N '' -f .ssh/id_ed25519")
        run_page(machines, deployment_guide("Check a cluster"), GROUPS)
        site.laptop(GIT_FOR_EACH_NODE)
        for task in ("join", "probe", "metrics", "renew", "extend CA", "replace CA"):
            site.follow(task)
        site.laptop("rm .ssh/known_hosts")  # the guide has replaced the CA, and so the host keys
        yield site


@pytest.fixture(scope="module")
def three_nodes(deployed):
    deployed.follow("remove")
    deployed.on("git4", "systemctl stop quorepo")
    deployed.laptop("quorepo repo create team/app")
    deployed.laptop(f"git -C hello push {URL}/team/app main")
    return deployed


@pytest.fixture
def site(three_nodes):
    point_name_at(three_nodes.machines, NODES)
    return three_nodes


def test_guide_builds_a_working_cluster_from_empty_machines(deployed):
    machines = deployed.machines
    commit = deployed.laptop("git -C over-ssh rev-parse HEAD").strip()
    # git4 joined later, and the guide has renewed every certificate since.
    for name in ["git4", *NODES]:
        point_name_at(machines, [name])
        assert commit in deployed.laptop(f"git ls-remote {URL}/team/hello")
        assert "team/hello" in deployed.laptop(f"{BY_NAME} repo list")
    assert commit in deployed.laptop("git ls-remote https://git4.example.com:7420/team/hello")

    # The laptop has what the archive lacks.
    saved, folder = machines.folder("laptop") / "root/prod", machines.folder("git3") / "lib/quorepo"
    assert {path.name for path in folder.iterdir()} == {"quorepo.toml", "secrets", "tls", "data"}
    for path in (folder / "secrets").iterdir():
        assert path.read_bytes() == (saved / "secrets" / path.name).read_bytes()
    assert (folder / "tls/ca.key").read_bytes() == (saved / "ca.key").read_bytes()
    assert not list(machines.root.glob("git*/lib/quorepo/secrets/admin-token"))


# ---- a lost node


@contextlib.contextmanager
def dns(site, lost):
    point_name_at(site.machines, [lost, *(name for name in NODES if name != lost)])
    first = site.laptop("getent ahosts git.example.com").split()[0]
    assert first == public_address(site.machines, lost)
    yield


@contextlib.contextmanager
def refused(site, lost):
    site.on(lost, "systemctl kill --signal KILL quorepo")
    try:
        yield
    finally:
        site.start(lost)


def seconds(action):
    began = time.monotonic()
    action()
    return round(time.monotonic() - began, 1)


@pytest.mark.parametrize(
    ("way", "fault", "lost", "syn_retries"),
    [
        (dns, refused, "git1", 6),
        (dns, silent, "git2", 1),
        pytest.param(dns, silent, "git3", 6, marks=pytest.mark.slow),
        (balancer, refused, "git3", 6),
        (balancer, silent, "git1", 6),
    ],
)
def test_the_first_push_after_the_leader_is_lost_succeeds(site, way, fault, lost, syn_retries):
    new = site.program("git-2.56.0")
    clients = {
        "git": site.push,
        "new git": lambda: site.push(git=f"{new}/bin/git --exec-path={new}/libexec/git-core"),
        "ssh": lambda: site.push("ssh://git@git.example.com:7425"),
        "quorepo": lambda: site.laptop(f"{BY_NAME} repo create team/{uuid.uuid4()}"),
    }
    # ssh and an old curl wait until the kernel gives up: two minutes with its default of 6.
    site.laptop(f"sysctl net.ipv4.tcp_syn_retries={syn_retries}")
    site.laptop(f"quorepo cluster transfer-leader --to {lost}")
    with way(site, lost), ThreadPoolExecutor(len(clients)) as pool:

        def times():
            return dict(zip(clients, pool.map(seconds, clients.values()), strict=True))

        print("seconds before:", times())
        with fault(site, lost):
            print("seconds after:", times())


def test_push_makes_only_one_connection_attempt(site):
    assert site.push(git="GIT_TRACE_CURL=1 git").count(" Trying ") == 1


def test_the_balancer_skips_a_drained_node(site):
    site.laptop("quorepo node drain git1")
    try:
        with balancer(site, "git1"):
            eventually(lambda: site.on("ops", "grep 'ready/git1 is DOWN' /var/log/proxy"))
            for _ in NODES:
                site.push()
    finally:
        site.laptop("quorepo node undrain git1")


# ---- the operating guides


@pytest.mark.parametrize("task", ["health", "drain", "prune", "verify"])
def test_documented_health_drain_prune_and_verify_steps_work(site, task):
    site.follow(task)


def test_node_with_its_own_certificate_can_be_added_without_a_join_token(site):
    site.on("git4", f"cd {STATE}; rm -r data; sed -i /^join_token_file/d quorepo.toml")
    site.on("git4", "systemctl start quorepo")
    eventually(lambda: site.on("git4", "ss -Hltn sport = 7423"), what="git4 listens")
    site.follow("add")
    site.follow("remove")
    site.on("git4", "systemctl stop quorepo")


def test_a_failing_disk_is_exported_and_replaced(site):
    site.on("git3", "systemctl stop quorepo; mkdir /mnt/spare")
    site.on("git3", f"echo a test | runuser -u quorepo -- tee {STATE}/data/disk-error")
    site.follow("export")
    assert "first commit" in site.on("git3", "git --git-dir /mnt/spare/export/team/hello.git log")
    site.follow("clear disk error")
    site.on("git3", f"rm -r {STATE}/data; systemctl start quorepo")
    eventually(lambda: site.on("git3", "ss -Hltn sport = 7423"), what="git3 listens")
    site.follow("replace")
    site.laptop("quorepo node wait git3")
    site.push("https://git3.example.com:7420")


def claim_current_level(tree, release):
    """Lets an older release start in this cluster, which was founded at the newest level.

    Only the page's commands are tested here. tests/released rolls back with a level that was held.
    """
    file = tree / "cluster/state/levels.py"
    before, after = file.read_text().split(f"\nLEVEL = {release.level} ")
    file.write_text(f"{before}\nLEVEL = {LEVEL} {after}")


def test_documented_steps_downgrade_a_node_from_source_and_upgrade_it_from_release_files(
    site, dist, cache
):
    machines, previous = site.machines, RELEASES[-1]
    *hold, from_checkout, from_files, install, wait = steps(section("upgrade"))
    node = install.where
    separate_installation(machines, node)
    run_steps(machines, hold, GROUPS)
    point_name_at(machines, [node])

    with pytest.raises(AssertionError, match="exit code"):  # no packages were collected
        run_steps(machines, [install], GROUPS)
    site.push()

    for version, source, collect in (
        (previous.version, provide(previous, cache.mkdir("released")).tree, from_checkout),
        (__version__, dist, from_files),
    ):
        copy = shutil.copytree(source, machines.folder(node) / version, symlinks=True)
        if collect is from_checkout:
            claim_current_level(copy, previous)
        run_steps(machines, [collect, install, wait], GROUPS, f"/var/{version}")
        running = {one["name"]: one["version"] for one in site.status()["nodes"]}
        assert running == dict.fromkeys(NODES, __version__) | {node: version}
        site.push()
    site.on(node, "grep -q QUOREPO_HOLD_LEVEL=1 /proc/$(cat /run/quorepo.pid)/environ")
    site.laptop("quorepo cluster finish-upgrade --yes")


def test_invalid_config_aborts_the_rolling_restart_before_any_node_stops(site):
    before = [site.on(name, "cat /run/quorepo.pid") for name in NODES]
    site.on("git1", f"echo 'mistyped = 1' >> {STATE}/quorepo.toml")
    with pytest.raises(AssertionError, match="mistyped"):
        site.follow("restart")
    site.on("git1", f"sed -i /^mistyped/d {STATE}/quorepo.toml")
    assert [site.on(name, "cat /run/quorepo.pid") for name in NODES] == before


@pytest.fixture(scope="module")
def stores(three_nodes):
    """Restarts the nodes with a tier, in a folder that all machines share."""
    site = three_nodes
    site.on("git1", "install -d -o quorepo /run/shared/tier")
    site.on("git1", f"install -o quorepo -m 0600 {STATE}/secrets/backup-key {KEY}")
    for name in ("laptop", "ops"):
        site.on(name, f"useradd --system --uid $(stat -c %u {KEY}) quorepo")
    tier = '[tier]\nurl = "file:///run/shared/tier"'
    for name in NODES:
        site.on(name, f"echo '{tier}' >> {STATE}/quorepo.toml")
    site.follow("restart")


def test_the_backup_is_written_listed_and_expired(site, stores):
    site.follow("back up")
    # The demo runs until it is interrupted, and uses no cluster: system/cluster/backup has it.
    listing, _demo = steps(section("rehearse").replace("URL", ARCHIVE).replace("KEY", KEY))
    run_steps(site.machines, [listing], GROUPS)
    settings = f"ARCHIVE_URL={ARCHIVE} OPTIONS=--key-file={KEY}"
    site.follow("expire backup", {"editor": f"printf '%s\\n' {settings} >"})


def test_repository_is_restored_under_a_new_path_and_in_place(site, stores):
    before = site.laptop(f"git ls-remote {URL}/team/app")
    moment = site.laptop("date --utc +%FT%T.%3NZ").strip()
    site.laptop(f"git -C hello push {URL}/team/app main:later && quorepo backup now")
    site.follow("restore", {"KEY": KEY, "3h ago": moment, "2030-01-31T14:00Z": moment})
    for path in ("team/app", "team/app-old"):
        assert site.laptop(f"git ls-remote {URL}/{path}") == before


def test_documented_steps_enable_the_storage_tier_and_expire_its_files(site, stores):
    site.follow("enable tier")
    # Only the nodes' user may write to a folder.
    site.laptop("cp -r prod /tmp; chown -R quorepo /tmp/prod")
    as_owner = {"$ quorepo": f"$ cd /tmp; runuser -u quorepo -- env HOME=/tmp {BY_NAME}"}
    site.follow("expire tier", as_owner | {"expire --": "expire --wait 1s --"})

    cluster = site.status()["cluster_id"]
    record = f"/run/shared/tier/clusters/{cluster}"
    site.laptop(f"cp -a {record} {record}-copy")
    site.follow("forget copy", as_owner | {"ID-copy": f"{cluster}-copy --wait 1s"})


def test_a_repository_is_recreated_from_a_clone(site):
    lfs = site.program("git-lfs-3.7.1")
    prepared = f"cd hello; PATH=$PATH:{lfs}/bin; NEW_URL={URL}/team/app-new;"
    site.follow("recreate", {"laptop$": f"laptop$ {prepared}"})
    assert "refs/heads/main" in site.laptop(f"git ls-remote {URL}/team/app")


BEHIND_NGINX = rf"""
cd {STATE}
quorepo certificate issue --host git1.example.com --host git.example.com --out /tmp/issued
install -D /tmp/issued/listener.pem /etc/nginx/quorepo.pem
install -m 0600 /tmp/issued/listener.key /etc/nginx/quorepo.key
mkdir -p /var/lib/nginx /var/log/nginx
echo 'daemon off; events {{}} http {{ include {CHECKOUT}/deploy/nginx/quorepo.conf; }}' \
    > /etc/nginx/nginx.conf
sed -i.direct -e '/^\[http.tls\]/,/^$/d' -e 's/\[::\]:7420/127.0.0.1:7426/' \
    -e '/^\[advertise\]/a http_url = "https://git1.example.com:7420"' quorepo.toml
systemctl restart quorepo
"""


def test_check_of_a_node_behind_nginx_passes_only_while_nginx_runs(site):
    nginx = site.program("nginx-1.22.1")
    site.on("git1", BEHIND_NGINX)
    with pytest.raises(AssertionError, match="result: failed"):
        site.follow("nginx")
    with site.serving("git1", f"{nginx}/usr/sbin/nginx"):
        site.follow("nginx")
    site.on("git1", f"mv {STATE}/quorepo.toml{{.direct,}}")  # the next test restarts the node


def test_documented_steps_recover_the_cluster_from_one_surviving_node(site):
    """This ends the shared cluster, so only the restore follows it."""
    cluster = site.status()["cluster_id"]
    for name in NODES:
        site.on(name, "systemctl kill --signal KILL quorepo")
    site.follow("recover", {"--force": f"--force --cluster-name {cluster}"})
    site.start("git1")
    site.push()


def test_everything_is_restored_from_the_backup(site, stores):
    before = site.laptop(f"git ls-remote {URL}/team/hello")
    site.laptop("quorepo backup now")
    site.on("git1", f"systemctl stop quorepo; mv {STATE}/data /var/data.old")
    site.follow("restore all")
    site.follow("restore all", {" --dry-run": ""})
    site.start("git1")
    assert site.laptop(f"git ls-remote {URL}/team/hello") == before
