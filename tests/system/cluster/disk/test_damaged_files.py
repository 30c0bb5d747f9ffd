"""One bad block in any file is repaired, is harmless, or stops the node with correct advice.

The rows of the matrix are in support/nodes/file_kinds.py. Its columns are the faults, on a leader
(n2) and a follower (n3), stopped and running. n1 stays sound. Each fault of a vital file hits one
role stopped, and the other running. QUOREPO_DAMAGE_SEED chooses the bytes, and an odd one swaps
those roles.
"""

import contextlib
import errno
import functools
import http.client
import itertools
import json
import os
import random
import shutil
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest
from support.demo import Demo
from support.git import WorkTree, git, refs_of
from support.lfs_http import lfs_at
from support.nodes.bad_blocks import FAULTS, can_fail_reads, damage, failing_disk
from support.nodes.file_kinds import KINDS, REPAIRED, STOPPED, files_without_a_row
from support.nodes.membership import lead, restart_log
from support.nodes.replicas import repository_id_of
from support.waiting import eventually

from quorepo.storage.empty_disk_advice import EXPORT_THEN_EMPTY
from quorepo.storage.packs.entry_table import TABLE_OBJECTS_MIN

pytestmark = pytest.mark.system

SEED = int(os.environ.get("QUOREPO_DAMAGE_SEED", "0"))
LEADER, FOLLOWER = VICTIMS = "n2", "n3"
VITAL = [name for name, kind in KINDS.items() if kind.outcome is STOPPED]
OTHERS = [name for name, kind in KINDS.items() if name not in VITAL and not kind.tested_by]
KEEPS_HEAP = {"MALLOC_TOP_PAD_": "8000000"}  # or git grows and trims it for each object
LFS_FILE = random.Random(0).randbytes(600_000)
# The number of files, their size, and the number of branches.
REPOSITORIES = {
    "pack": (300, 2000, 1),
    "small-pack": (3, 100, 1),
    "index": (700, 10, 1),
    "small-index": (3, 100, 1),
    "tables": (2000, 8, 2001),
}


def history(path, is_large):
    """Returns a repository as input for `git fast-import`."""
    files, size, branches = REPOSITORIES[path]
    if is_large and path == "tables":
        files = TABLE_OBJECTS_MIN
    chance, lines = random.Random(path), []
    for number in range(files):
        if number % 200 == 0:
            lines.append(b"commit refs/heads/main\ncommitter a <a@example.org> 1 +0000\ndata 0")
        lines.append(b"M 100644 inline %d/%d\ndata %d" % (number // 200, number, size))
        lines.append(chance.randbytes(size))
    lines += [b"reset refs/heads/b%d\nfrom refs/heads/main" % n for n in range(1, branches)]
    return b"\n".join(lines) + b"\n"


def content_of(path):
    """Returns a file's bytes, or the number of the error."""
    try:
        return path.read_bytes()
    except OSError as error:
        return error.errno


def unreadable(folder, names):
    """Returns the names of the files with a bad block, which earlier repairs have set aside."""
    return [name for name in names if content_of(Path(folder, name)) == errno.EIO]


def empty(folder):
    for path in folder.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


class Site:
    """A cluster that has every kind of file, and what its clients expect."""

    def __init__(self, demo, folder, bad_blocks, is_large):
        """Only a site that `is_large` has an entry table."""
        self.kinds = [kind for kind in OTHERS if is_large or kind != "entry table"]
        self.demo, self.folder, self.bad_blocks = demo, folder, bad_blocks
        self.work = WorkTree(folder / "work")
        self.refs = {}
        demo.cli("access", "rule", "set", "/", "*", "--max-total-bytes", "5GB")
        for path in REPOSITORIES:
            source = WorkTree(folder / path)
            git(
                "fast-import",
                "--quiet",
                cwd=source.path,
                stdin=history(path, is_large),
                environment=KEEPS_HEAP,
            )
            push = "-c", "pack.window=0", "push", "--all", demo.url("n1", path)
            git(*push, cwd=source.path, environment=KEEPS_HEAP, timeout_s=300)
            self.refs[path] = refs_of(demo.url("n1", path))
        lfs_at(demo, "n1", "pack").upload(LFS_FILE)
        self.ids = {"": ""} | {path: repository_id_of(demo, path) for path in REPOSITORIES}

    def files(self, name, kind):
        """Returns a node's files of one kind. An empty file has no block."""
        found = KINDS[kind].files(self.demo.nodes[name].data_dir)
        wanted = self.ids[KINDS[kind].repository]
        return [path for path in found if wanted in str(path) and content_of(path)]

    def damage(self, name, path, fault, chance):
        damage(path, fault, chance, self.bad_blocks.get(name))

    def try_all(self, name):
        """Reads everything through a node once, and ignores failures."""
        for path in REPOSITORIES:
            with contextlib.suppress(AssertionError):
                self._clones(name, path)
        with contextlib.suppress(AssertionError, OSError):
            self._downloads(name)

    def read_all(self, name):
        """Reads everything through a node, and retries what fails."""
        for path in REPOSITORIES:
            eventually(functools.partial(self._clones, name, path), what=f"{path} from {name}")
        eventually(lambda: self._downloads(name), what=f"the LFS file from {name}")

    def _clones(self, name, path):
        url = self.demo.url(name, path)
        with tempfile.TemporaryDirectory(dir=self.folder) as target:
            git("clone", "--quiet", "--bare", "--single-branch", url, target)
        if refs_of(url) != self.refs[path]:
            pytest.fail(f"{name} has listed wrong refs of {path}")
        return True

    def _downloads(self, name):
        with contextlib.suppress(http.client.HTTPException):
            return lfs_at(self.demo, name, "pack").download(LFS_FILE) == LFS_FILE

    def pushes(self, name):
        """Returns whether a push through a node is acknowledged. Then n1 must have it."""
        head = self.work.commit("more")
        if self.work.git("push", self.demo.url(name, "pushed"), "main", check=False).returncode:
            return False
        if eventually(lambda: refs_of(self.demo.url("n1", "pushed")))["refs/heads/main"] != head:
            pytest.fail(f"a push through {name} is lost")
        return True

    def outcome(self, name, log_start):
        """Waits until a node takes pushes ("serves"), or returns what it said when it stopped."""
        node = self.demo.nodes[name]

        def probe():
            said = restart_log(self.demo, name)[log_start:]
            if not node.alive():
                return restart_log(self.demo, name)[log_start:]
            if (node.data_dir / "wrong-disk").exists():
                # A refused node cannot know whether the others have a majority, so it leaves the
                # advice to their health report.
                if "quorepo cluster health on another node" in said:
                    said += self.demo.cli("cluster", "health", node="n1", check=False).stdout
                return EXPORT_THEN_EMPTY in said and said
            return self.pushes(name) and "serves"

        return eventually(probe, what=f"{name} serves or stops")

    def start(self, name):
        log_start = len(restart_log(self.demo, name))
        self.demo.restart(name)
        return self.outcome(name, log_start)

    def check_health(self):
        self.demo.wait_until_whole()
        for node in self.demo.nodes.values():
            assert not files_without_a_row(node.data_dir)


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory, pytestconfig):
    folder = tmp_path_factory.mktemp("damage")
    demo = Demo(folder / "demo", f"--set=backup.url={(folder / 'archive').as_uri()}")
    demo.environment["QUOREPO_GIT__SERVE_WITHOUT_MAJORITY"] = "true"
    bad_blocks = {}
    with contextlib.ExitStack() as disks, demo:
        for name in VICTIMS:
            demo.kill(name)
            if can_fail_reads():
                disk = failing_disk(demo.nodes[name], folder / f"{name}.image")
                bad_blocks[name] = disks.enter_context(disk)
            demo.restart(name)
        demo.wait_until_whole()
        yield Site(demo, folder, bad_blocks, pytestconfig.getoption("--slow"))


@pytest.fixture
def site(shared_site, fault):
    if fault == "unreadable" and not shared_site.bad_blocks:
        pytest.skip("read errors need root, loop devices and btrfs")
    shared_site.demo.wait_until_whole()
    lead(shared_site.demo, LEADER, "n1")
    return shared_site


@pytest.fixture
def chance(request):
    return random.Random(f"{SEED} {request.node.name}")


@pytest.mark.parametrize(
    ("fault", "state"),
    [
        pytest.param(*cell, marks=[pytest.mark.slow] * (cell != ("flipped", "running")))
        for cell in itertools.product(FAULTS, ("running", "stopped"))
    ],
)
def test_nodes_keep_running_and_repair_damage_to_any_noncritical_file(site, chance, fault, state):
    demo = site.demo
    for name in VICTIMS:
        eventually(functools.partial(site.pushes, name), what="a push")
        site.read_all(name)
    for name, kind in itertools.product(VICTIMS, site.kinds):
        if not KINDS[kind].is_transient:
            eventually(functools.partial(site.files, name, kind), what=f"{kind} on {name}")

    cells = []
    for name in reversed(VICTIMS):
        if state == "stopped":
            demo.kill(name)
        with demo.frozen(name) if state == "running" else contextlib.nullcontext():
            cells += damage_others(site, name, fault, chance)
    if state == "stopped":
        for name in VICTIMS:
            demo.restart(name)
        lead(demo, LEADER, "n1")

    for name in VICTIMS:
        site.try_all(name)  # so that all repairs run at once
    for name in VICTIMS:
        site.read_all(name)
        eventually(functools.partial(site.pushes, name), what="a push")
    if fault in ("zeroed", "unreadable"):
        nodes = json.loads(demo.cli("audit", "-o", "json", check=False).stdout)["nodes"]
        assert {one["name"] for one in nodes if "unreadable" in one["problem"]} == set(VICTIMS)

    # No request reads the damage of a file that a process has in memory, or keeps open.
    if (fault, state) != ("missing", "running"):
        in_use = [cell for cell in cells if not cell.kind.startswith("small")]
        eventually(lambda: are_repaired(site, in_use), what="the repairs without an operator")
    demo.cli("cluster", "verify")
    eventually(lambda: are_repaired(site, cells), what="all repairs")
    site.check_health()
    for cell in cells:
        cell.undo()


class Cell(NamedTuple):
    node: str
    kind: str
    path: Path
    sound: bytes
    damaged: bytes | int

    def is_repaired(self):
        found = content_of(self.path)
        if self.path.parent.name == "pack" or self.kind == "LFS file":
            return found == self.sound
        return found == self.sound or found != self.damaged or not self.path.exists()

    def undo(self):
        """Puts back a file that nothing has written again, for the next test."""
        if self.kind == "audit":
            self.path.unlink(missing_ok=True)
        elif content_of(self.path) in (self.damaged, errno.ENOENT):
            new = self.path.with_name("undone.tmp")
            new.write_bytes(self.sound)
            new.replace(self.path)


def damage_others(site, name, fault, chance):
    """Damages all files of a node that are not vital, and returns their cells."""
    files = [(kind, path) for kind in site.kinds for path in site.files(name, kind)]
    # A staged file may be a link to a stored one, which has its own row.
    files = [one for one in files if not KINDS[one[0]].is_transient or one[1].stat().st_nlink == 1]
    cells = []
    for kind, path in files:
        if isinstance(sound := content_of(path), bytes):  # else an earlier test has set it aside
            site.damage(name, path, fault, chance)
            cells.append(Cell(name, kind, path, sound, content_of(path)))
    return cells


def are_repaired(site, cells):
    left = [one for one in cells if KINDS[one.kind].outcome is REPAIRED and not one.is_repaired()]
    for cell in left:
        refs_of(site.demo.url(cell.node, KINDS[cell.kind].repository or "pack"))  # keeps it in use
    assert not left, [cell[:3] for cell in left]
    return True


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut"])  # a mapping then causes SIGBUS, as a bad sector does
def test_damaged_pack_is_repaired_after_it_crashes_the_serving_process(site, fault):
    client = lfs_at(site.demo, FOLLOWER, "pack")

    def reads(file):
        with contextlib.suppress(http.client.HTTPException):
            answer = client.ask("GET", f"/pack.git/raw/main/{file}", headers=client.headers)
            return answer.status == 200

    for _ in range(6):  # so that every front has mapped the pack
        eventually(lambda: reads("0/0"), what="the first file")
    log_start = len(restart_log(site.demo, FOLLOWER))
    (pack,) = site.files(FOLLOWER, "pack")
    os.truncate(pack, 100_000)

    eventually(lambda: reads("1/299"), what="the last file")
    assert "\nquorepo: cannot read a block" in restart_log(site.demo, FOLLOWER)[log_start - 1 :]


def check_advice(said, kind):
    """Fails unless a stopped node has named a step that the tests below show to work."""
    steps = EXPORT_THEN_EMPTY, "standing.json is damaged"
    assert any(step in said for step in steps), f"{kind}: {said[-3000:]}"


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.expects_traceback("CURRENT|Input/output error")
def test_a_node_does_not_start_from_a_damaged_vital_file(site, chance, tmp_path, fault):
    name = VICTIMS[(SEED + FAULTS.index(fault)) % 2]
    demo, data_dir = site.demo, site.demo.nodes[name].data_dir
    eventually(lambda: site.pushes(name) and site.files(name, "standing"), what="a push")
    demo.kill(name)

    for kind in VITAL:
        sound = shutil.copytree(data_dir, tmp_path / kind, ignore=unreadable)
        site.damage(name, chance.choice(site.files(name, kind)), fault, chance)
        said = site.start(name)
        demo.kill(name)
        if said == "serves":
            # The state's repair replaces CURRENT. To remove standing.json is the advice.
            assert kind == "CURRENT" or (kind, fault) == ("standing", "missing")
            continue
        check_advice(said, kind)
        empty(data_dir)
        shutil.copytree(sound, data_dir, dirs_exist_ok=True)

    assert site.start(name) == "serves"
    site.check_health()


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.expects_traceback("CURRENT|Input/output error")
def test_running_node_with_a_damaged_vital_file_says_what_to_do_and_recovers_once_wiped(
    site, chance, fault
):
    name = VICTIMS[(SEED + FAULTS.index(fault) + 1) % 2]
    demo, node = site.demo, site.demo.nodes[name]
    eventually(lambda: site.files(name, "standing"), what="standing.json")
    log_start = len(restart_log(demo, name))
    for kind in reversed(VITAL):  # a running node reads only the last ones
        site.damage(name, chance.choice(site.files(name, kind)), fault, chance)
        if (said := site.outcome(name, log_start)) != "serves":
            break
    else:
        demo.kill(name)
        said = site.start(name)
    check_advice(said, kind)

    demo.kill(name)
    empty(node.data_dir)
    demo.restart(name)
    site.check_health()
    assert refs_of(demo.url(name, "pushed")) == refs_of(demo.url("n1", "pushed"))
