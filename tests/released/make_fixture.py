"""Has a released program write its fixture: `python -m released.make_fixture VERSION`.

It needs the release's commit in git's history, and libfaketime from `make clients`. Only the
released program calls the nodes, so today's client need not know them.
"""

import contextlib
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from support.demo import Demo, kill_node
from support.fake_time import FakeClock
from support.git import ignore_personal_configuration
from support.ssh import make_key
from support.waiting import PATIENCE_S

from quorepo.cluster.state.machine.schema.policy_kinds import UNFINISHED_PURGE
from released import stored
from released.fixture import BASE_PORT, FOLDER, MADE_AT, host_keys_at
from released.program import RELEASES, ROOT, Program, Release, provide

# What no node needs, or what a node creates again.
_LEFT_OUT = ("logs", "run", "demo.json", "layout.json", "spare-room", "spare-inodes")


def make(release: Release, folder: Path) -> Path:
    """Fills and kills a cluster of the release in `folder`, and returns the packed fixture."""
    clock = FakeClock(folder / "clock")
    clock.set(seconds=MADE_AT - time.time())
    program = provide(release, ROOT / "build/released").under(clock)
    site = folder / "site"
    site.mkdir()
    for name in ("key", "user-key"):
        make_key(site / name)

    demo = Demo(site / "demo", *_options(release, site), base_port=BASE_PORT)
    demo.wrapper = program.wrapper
    demo.environment = {
        "QUOREPO_CLUSTER__TLS__CA_KEY_FILE": str(demo.directory / "secrets/ca.key"),
        "QUOREPO_LIMITS__INLINE_PACK_BYTES_MAX": str(stored.INLINE_BYTES_MAX),
    }
    with demo:
        manifest = _fill(demo, program, release)
        manifest["host_keys"] = host_keys_at(f"127.0.0.1:{BASE_PORT + 5}")
        if "huge_id" in manifest:
            _kill_during_a_purge(demo, program)
        for name, node in demo.nodes.items():
            if node.alive():
                demo.kill(name)

    manifest |= {"folder": str(site), "killed_at": clock.now()}
    (site / "manifest.json").write_text(json.dumps(manifest, indent=1))
    return _pack(site, FOLDER / f"{release.version}.tar.xz")


def _options(release: Release, site: Path) -> list[str]:
    """Returns the demo's options, with a backup and a tier if the release has them."""
    settings = [f"storage.undelete_retention_s={stored.CENTURY_S}"]
    for section, name, level in (("backup", "archive", 6), ("tier", "tier", 10)):
        if release.level >= level:
            (site / name).mkdir()
            settings.append(f"{section}.url={(site / name).as_uri()}")
    if release.level >= 6:
        settings.append("callbacks.allow_private=true")
    if release.level >= 10:
        settings.append("imports.allow_private=true")
    return ["--ssh-key", str(site / "key.pub"), *(f"--set={one}" for one in settings)]


def _fill(demo: Demo, program: Program, release: Release) -> dict[str, Any]:
    work = demo.directory.with_name("work")
    work.mkdir()
    environment = os.environ | program.environment
    environment["PYTHONPATH"] += f":{ROOT / 'tests'}"
    argv = [program.python, "-m", "released.stored", demo.directory, str(release.level)]
    printed = subprocess.check_output(argv, cwd=work, env=environment)
    shutil.rmtree(work)
    return json.loads(printed)


def _kill_during_a_purge(demo: Demo, program: Program) -> None:
    """Kills the cluster when a purge has begun and has not ended."""
    [state] = demo.nodes["n1"].data_dir.glob("groups/1/state.*.sqlite3")

    def is_purging() -> bool:
        with contextlib.closing(sqlite3.connect(f"file:{state}?mode=ro", uri=True)) as connection:
            query = "SELECT 1 FROM policies WHERE kind = ?"
            return bool(connection.execute(query, (UNFINISHED_PURGE,)).fetchall())

    argv = [program.python, "-m", "quorepo", "repo", "purge", stored.HUGE, "--yes"]
    cluster = {"QUOREPO_ENDPOINT": demo.nodes["n1"].grpc, "QUOREPO_TOKEN": demo.token}
    deadline = time.monotonic() + PATIENCE_S
    with subprocess.Popen(argv, env=os.environ | program.environment | cluster) as purge:
        while not is_purging():
            assert purge.poll() is None, "the purge ended unseen"
            assert time.monotonic() < deadline
            time.sleep(0.005)
        with demo.frozen("n1"), demo.frozen("n2"):
            assert is_purging()
            for name in ("n1", "n2"):
                kill_node(demo.nodes[name].pid)
        purge.kill()


def _pack(site: Path, target: Path) -> Path:
    def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if Path(member.name).name in (*_LEFT_OUT, "demo.out"):
            return None
        return member.replace(mtime=MADE_AT, uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(target, "w:xz", preset=9) as archive:
        for path in sorted(site.iterdir()):
            archive.add(path, path.name, filter=without_owner)
    return target


if __name__ == "__main__":
    ignore_personal_configuration()
    (ROOT / "build/released").mkdir(parents=True, exist_ok=True)
    [wanted] = [release for release in RELEASES if release.version == sys.argv[1]]
    scratch = Path(tempfile.mkdtemp(prefix="quorepo-fixture-"))
    print(f"working in {scratch}, which stays after a failure")
    made = make(wanted, scratch)
    shutil.rmtree(scratch)
    print(f"{made}: {made.stat().st_size // 1000} kB")
