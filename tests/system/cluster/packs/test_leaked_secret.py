"""Runs the numbered steps of docs/security.md, and searches all disks and stores for the secret."""

import contextlib
import os
import re
import sys
import zlib
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import ENVIRONMENT, clone, git, refs_of
from support.lfs_http import lfs_at
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.pasting import paste, shell_blocks
from support.waiting import eventually

pytestmark = pytest.mark.system

APP, SECRET = "team/app", b"hunter2-" + os.urandom(12).hex().encode()


def has_secret(data):
    """Also looks into each zlib stream: those of packs, and of the archive around them."""
    for start in re.finditer(rb"\x78[\x01\x5e\x9c\xda]", data):
        with contextlib.suppress(zlib.error):
            if has_secret(zlib.decompressobj().decompress(memoryview(data)[start.start() :])):
                return True
    return SECRET in data


def copies(folder):
    found = []
    for path in (Path(root, name) for root, _, names in os.walk(folder) for name in names):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and has_secret(path.read_bytes()):
                found.append(str(path.relative_to(folder)))
    return found


def is_clean(folder):
    assert copies(folder) == []
    return True


def leak(demo, work, tmp_path):
    """Puts the secret into a small, a large and a merged pack, an LFS file and a cached answer."""
    url, lfs = demo.url("n1", APP), lfs_at(demo, "n1", APP)
    work.commit("first", {"kept.bin": pointer(b"kept")})
    commit = work.commit("leak", {"config": SECRET})
    work.git("push", WITHOUT_FILES, url, "main", "main:refs/tags/v1")
    lfs.upload(b"kept")
    lfs.upload(SECRET)
    work.commit("large", {"key.bin": pointer(SECRET), "large": os.urandom(200_000) + SECRET})
    work.git("push", url, "main:topic")
    demo.cli("tier", "evict", APP, "--yes")
    for name in demo.nodes:
        assert lfs_at(demo, name, APP).download(SECRET) == SECRET
    demo.cli("repo", "optimize", APP)
    clone(url, tmp_path / "shallow", "--depth=1", "--branch=topic")
    work.git("push", url, ":topic")
    return commit


def test_documented_steps_remove_a_secret_from_nodes_tier_and_backup(tmp_path, work):
    steps = (block for heading, block in shell_blocks("docs/security.md") if heading[0].isdigit())
    rewrite, plan, erase, expire, purge = steps
    tier, backup = tmp_path / "tier", tmp_path / "backup"
    options = [f"--set={store.name}.url={store.as_uri()}" for store in (tier, backup)]
    options.append("--set=tier.free_bytes_min=1MiB")  # the default evicts on a fairly full disk
    with Demo(tmp_path / "demo", *options, "--set=storage.sweep_interval_s=0.5") as demo:
        demo.cli("tier", "enable", "--yes")
        url, commit = demo.url("n1", APP), leak(demo, work, tmp_path)
        (tmp_path / "secrets.txt").write_bytes(SECRET + b"\n")
        environment = {
            **ENVIRONMENT,
            "PATH": f"{Path(sys.executable).parent}:{ENVIRONMENT['PATH']}",
            "QUOREPO_ENDPOINT": demo.nodes["n1"].grpc,
            "QUOREPO_TOKEN": demo.token,
            "URL": url,
            "COMMIT": commit,
        }

        def run(script):
            done = paste(script, tmp_path, environment)
            assert done.returncode == 0, done.stderr
            return done

        demo.kill("n3")
        demo.leader(1, "n1")
        demo.leader(0, "n1")
        assert "refs/" not in run(rewrite).stdout
        rewritten, before = refs_of(url), " ".join(copies(demo.nodes["n1"].data_dir))
        for place in (".segment", "retired/packs/", ".git/objects/", "lfs/", "tmp/fetch-"):
            assert place in before

        told = run(plan).stderr
        for text in ("refs/heads/topic", "refs/tags/v1", "the tier keeps", "the backup keeps"):
            assert text in told
        run(erase)
        run(erase)
        for name in ("n1", "n2"):
            eventually(lambda name=name: is_clean(demo.nodes[name].data_dir))
        assert copies(demo.nodes["n3"].data_dir)
        demo.restart("n3")
        eventually(lambda: is_clean(demo.nodes["n3"].data_dir))
        assert refs_of(url) == rewritten

        assert copies(tier)
        run(expire)
        assert is_clean(tier)

        demo.cli("backup", "verify", "--all")
        assert {"packs", "lfs", "log"} <= {Path(one).parts[0] for one in copies(backup)}
        demo.cli("access", "rule", "set", APP, "release/*", "--no-force")
        assert commit in demo.cli("ref", "log", APP, "-o", "json").stdout
        run(purge)
        assert commit not in demo.cli("ref", "log", APP, "-o", "json").stdout
        assert "release/*" not in demo.cli("access", "rule", "list", APP).stdout
        assert is_clean(backup)
        run(purge)  # a second paste keeps the content
        demo.cli("backup", "verify", "--all")
        assert refs_of(url) == rewritten
        git("fsck", "--strict", cwd=clone(demo.url("n3", APP), tmp_path / "clean"))
        assert lfs_at(demo, "n3", APP).download(b"kept") == b"kept"
        assert all(map(is_clean, (demo.directory, tier, backup)))
