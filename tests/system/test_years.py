"""A cluster with TLS, a backup and default retentions works for years, and two nodes never restart.

Its operator runs the backup's daily expiry, and otherwise does only what health asks for.
"""

import os
import random
import shutil

import pytest
from support.nodes.ageing import NAMES, ageing_site
from support.nodes.machines import STATE, can_make_machines
from support.waiting import eventually

pytestmark = pytest.mark.skipif(not can_make_machines(), reason="needs root and namespaces")

SCRATCH_BYTES = 2_000_000  # of the repository that each stop pushes and deletes
# A listener's certificate is renewed from its day 60 to 90, and a node's from day 265 to 397.
STEP_DAYS = 80


@pytest.fixture
def site(tmp_path):
    # Only the wall clock moves, so the two waits in monotonic time are shortened.
    with ageing_site(
        tmp_path,
        QUOREPO_BACKUP__URL=(tmp_path / "backup").as_uri(),
        QUOREPO_BACKUP__ALLOW_UNENCRYPTED="true",
        QUOREPO_STORAGE__SWEEP_INTERVAL_S="1",
        QUOREPO_DELETION_PAUSE_S="1",
    ) as site:
        yield site


def size_of(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def follow_health(site):
    """Waits until nothing is left to do. Returns whether health asked to extend the CA."""

    def settled():
        found = site.problems()
        assert found.keys() <= {"ca_expires"}, found
        return [found]

    (found,) = eventually(settled)
    if found:
        assert "quorepo certificate extend-ca" in found["ca_expires"]["next_step"]
        for name in NAMES:
            site.on_node(name, "certificate", "extend-ca")
        shutil.copy(site.machines.ca(), site.ca)
        site.wait_healthy()
    return bool(found)


def check_clone(site, name):
    copy = site.folder / "copy"
    site.git("clone", "-q", "--bare", site.machines.url(name, "app"), str(copy))
    site.git("--git-dir", str(copy), "fsck", "--strict")
    assert site.git("--git-dir", str(copy), "rev-parse", "main") == site.git("rev-parse", "main")
    shutil.rmtree(copy)


def large_packs(site):
    packs = site.machines.root.glob("n?/data/groups/**/*.pack")
    return [path for path in packs if path.stat().st_size >= SCRATCH_BYTES]


def work(site, day):
    """Pushes through one node, clones from the next, and deletes a fork with a large file."""
    first, second = NAMES[day % 3], NAMES[(day + 1) % 3]
    site.push(first)
    check_clone(site, second)
    site.cli("repo", "fork", "app", "task")
    (site.work / "large").write_bytes(random.Random(day).randbytes(SCRATCH_BYTES))
    site.git("add", "large")
    site.git("commit", "-q", "-m", "a task")
    site.git("push", "-q", site.machines.url(second, "task"), "main")
    site.git("reset", "-q", "--hard", "HEAD~")
    site.cli("repo", "delete", "task", "--yes")
    assert large_packs(site)


def arrive(site, day):
    """Moves the clock. The last stop's deleted data must go, without any write."""
    site.clock.set(days=day)
    has_extended = follow_health(site)
    eventually(lambda: not large_packs(site), what=f"free disk space on day {day}")
    return has_extended


def restart_n3(site):
    site.machines.kill("n3")
    site.start("n3")
    site.wait_healthy()
    site.push("n3")


def assert_never_restarted(site):
    for name in ("n1", "n2"):
        assert site.machines.log(name).count('msg="process started"') == 4


def test_a_node_rejoins_after_the_first_certificates_have_expired(site):
    work(site, 0)
    for day in (4 * STEP_DAYS, 5 * STEP_DAYS):
        assert not arrive(site, day)
    restart_n3(site)
    check_clone(site, "n2")
    assert_never_restarted(site)


@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_cluster_works_for_eleven_simulated_years_and_can_be_restored(site):
    backup, extensions, dated = site.folder / "backup", 0, set()
    for day in range(0, 11 * 366 + STEP_DAYS, STEP_DAYS):
        extensions += arrive(site, day)
        if day % (5 * STEP_DAYS) == 0:
            restart_n3(site)
        work(site, day)
        site.cli("backup", "now")
        site.cli("backup", "expire", "--keep", "30d", "--yes")
        for path in set(backup.rglob("*")) - dated:  # the kernel stamps files with the real time
            if path.is_file() and "incoming" not in path.parts:
                os.utime(path, (site.clock.now(),) * 2)
                dated.add(path)
    assert extensions == 1
    assert_never_restarted(site)
    # 52 stops have pushed that much each.
    assert eventually(lambda: size_of(backup)) < 6 * SCRATCH_BYTES
    site.cli("cluster", "verify")
    for name in NAMES:
        site.machines.processes[name].terminate()
    for name in NAMES:
        assert site.machines.ended(name) == 0
        data = site.machines.folder(name) / "data"
        assert size_of(data) < 8 * SCRATCH_BYTES
        shutil.rmtree(data)
    site.on_node("n1", "restore", "--config", f"{STATE}/quorepo.toml", "--yes")
    site.start("n1")
    eventually(lambda: site.cli("repo", "info", "app"), what="the restored node")
    check_clone(site, "n1")
    site.push("n1")
