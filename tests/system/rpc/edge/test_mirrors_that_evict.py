"""Three nodes evict from a cache, and remove a leaked secret as the manual says."""

import hashlib
import json
import os
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.demo import Demo
from support.forge_page import code_under
from support.git import WorkTree, git
from support.git_lfs import ATTRIBUTES, with_git_lfs
from support.http_backend import backend, bare_clone
from support.importing import answer
from support.lfs_pointers import pointer
from support.waiting import eventually


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "archive").mkdir()
    settings = (
        *("imports.allow_http=true", "imports.allow_private=true", "imports.idle_timeout_s=600"),
        *("storage.sweep_interval_s=2", f"backup.url=file://{folder}/archive"),
    )
    with Demo(folder / "demo", *(f"--set={each}" for each in settings)) as demo:
        yield demo


def add_cache(demo, folder, forge):
    options = "--pull", "--forge-decides", "--evict", "--only=*", "--wait=10m"
    demo.cli("mirror", "add", folder, forge.url(""), *options)


def url(demo, node, path):
    return f"{demo.nodes[node].http.rstrip('/')}/{path}.git"


def publish(forge, name, files):
    work = WorkTree(forge.root / name)
    work.commit("first", files)
    bare_clone(work.path, forge.root / f"{name}.git")
    return work


def copies(folder, content):
    """Returns the files that hold random bytes, which zlib stores as they are."""
    found = []
    for root, _, names in os.walk(folder):
        for path in (Path(root, name) for name in names):
            try:
                found += [path] * (path.is_file() and content[1000:1032] in path.read_bytes())
            except FileNotFoundError:  # swept meanwhile
                continue
    return found


@pytest.mark.parametrize("with_backup", [False, True])
def test_documented_steps_remove_a_leaked_secret_from_a_mirror(demo, tmp_path, with_backup):
    secret, everywhere = random.Random(with_backup).randbytes(300_000), demo.directory.parent
    path = f"forge{with_backup:d}/app"
    with backend(tmp_path) as forge:
        add_cache(demo, path.removesuffix("app"), forge)
        work, here = publish(forge, "app", {"secret": secret}), url(demo, "n2", path)
        WorkTree(tmp_path / "job").git("fetch", "--depth=1", here, work.head())
        eventually(lambda: copies(everywhere / "archive", secret))
        work.git("rm", "secret")
        work.git("commit", "--amend", "--allow-empty", "--message=clean")
        work.git("push", "--force", str(tmp_path / "app.git"), "main")
        assert "repo purge" in demo.cli("mirror", "sync", path, check=False).stderr
        environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        environment |= {"QUOREPO_ENDPOINT": demo.nodes["n1"].grpc, "QUOREPO_TOKEN": demo.token}
        environment |= {"HOME": str(tmp_path), "REPO": path}
        block = code_under("With a backup" if with_backup else "Remove a leaked secret")
        # A job creates the repository again between the commands.
        block = block.replace("&&", f"&& git ls-remote {here} &&")
        subprocess.run(["bash", "-ec", block], env=environment, check=True)
        eventually(lambda: not copies(everywhere if with_backup else demo.directory, secret))
        git("clone", here, str(tmp_path / "later"))


@pytest.mark.slow  # a reader's lease lasts a minute
def test_cache_eviction_keeps_a_repository_being_read_and_deletes_an_idle_one_on_all_nodes(
    demo, tmp_path
):
    data = {name: random.Random(name).randbytes(600_000) for name in ("read", "old", "new")}
    large = {hashlib.sha256(each[:300_000]).hexdigest(): each[:300_000] for each in data.values()}
    hangs, ends, jobs = threading.Event(), threading.Event(), iter(range(10_000))

    def serve(handler):
        if hangs.is_set() and handler.path.startswith("/read") and b"ls-refs" in handler.body:
            ends.wait()
        if handler.path.endswith("/batch"):
            [file] = json.loads(handler.body)["objects"]
            file["actions"] = {"download": {"href": forge.url(file["oid"])}}
            answer(handler, 200, json.dumps({"objects": [file]}).encode())
        elif handler.path[1:] in large:
            answer(handler, 200, large[handler.path[1:]])
        return handler.path.endswith(("/batch", *large))

    def clone(node, name):
        job = tmp_path / f"job{next(jobs)}"
        here = url(demo, node, f"full/{name}")
        git("clone", here, str(job), environment=with_git_lfs(), timeout_s=900)
        assert (job / "a.bin").read_bytes() + (job / "b").read_bytes() == data[name]

    def stored(name):
        folders = [node.data_dir / "groups" for node in demo.nodes.values()]
        return sum(bool(copies(f, data[name][at:])) for f in folders for at in (0, 300_000))

    with backend(tmp_path) as forge, ThreadPoolExecutor() as threads:
        forge.instead = serve
        for name, content in data.items():
            files = {"a.bin": pointer(content[:300_000]), "b": content[300_000:]}
            publish(forge, name, {".gitattributes": ATTRIBUTES, **files})
        demo.cli("access", "rule", "set", "full/", "*", "--max-total-bytes=1400kB")
        add_cache(demo, "full/", forge)
        clone("n1", "read")
        hangs.set()
        reader = threads.submit(clone, "n2", "read")
        try:
            clone("n1", "old")
            clone("n3", "new")
            assert 'quorepo_cache_passed_total{kind="LFS file"} 1' in demo.metrics("n3")
            assert "full" in demo.cli("mirror", "status", "full/", check=False).stderr
            eventually(lambda: clone("n3", "new") or stored("new") == 6, timeout_s=300)
        finally:
            ends.set()
        reader.result()
    eventually(lambda: not stored("old"))
    assert stored("read") == 6
    assert copies(demo.directory.parent / "archive", data["old"])
