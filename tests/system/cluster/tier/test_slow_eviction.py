"""A request that meets a slow eviction on a real node waits for it, or is told so."""

import contextlib
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.demo import Demo
from support.git import ENVIRONMENT, WorkTree, git
from support.nodes import slow_eviction_site
from support.waiting import PATIENCE_S, eventually

from quorepo import Client, errors
from quorepo.types import RefUpdate

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    folder = tmp_path_factory.mktemp("slow")
    (startup := folder / "startup").mkdir()
    shutil.copy(slow_eviction_site.__file__, startup / "sitecustomize.py")
    demo = Demo(folder / "demo", f"--set=tier.url={(folder / 'tier').as_uri()}", nodes=1)
    demo.environment["PYTHONPATH"] = str(startup)
    with demo:
        demo.cli("tier", "enable", "--yes")
        yield demo


def client_of(demo, timeout_s=PATIENCE_S):
    return Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=timeout_s)


def push(demo, path, folder):
    work = WorkTree(folder / path)
    oid = work.commit(path, {"file": path})
    work.git("push", demo.url("n1", path), "main")
    return oid


@contextlib.contextmanager
def evicting(demo, path):
    """Runs the block while the repository's eviction hangs before its first unlink."""
    hold, held = (demo.directory.parent / "startup" / name for name in ("hold", "held"))
    held.unlink(missing_ok=True)
    hold.touch()
    with ThreadPoolExecutor(1) as pool, client_of(demo) as client:
        eviction = pool.submit(client.tier.evict, path)
        try:
            eventually(lambda: held.exists() or eviction.done(), what="the first unlink")
            yield
        finally:
            hold.unlink()
        eviction.result()


def test_clone_waits_for_the_eviction_of_its_repository_and_shows_that(demo, tmp_path):
    oid = push(demo, "waits/app", tmp_path)
    command = ["git", "clone", "--progress", demo.url("n1", "waits/app"), str(tmp_path / "copy")]
    output = tmp_path / "progress"
    with output.open("w") as stderr, contextlib.ExitStack() as stack:
        with evicting(demo, "waits/app"):
            process = stack.enter_context(subprocess.Popen(command, env=ENVIRONMENT, stderr=stderr))
            eventually(lambda: "Waiting for an eviction" in output.read_text(), what="git's notice")
        assert process.wait() == 0, output.read_text()
    assert git("rev-parse", "HEAD", cwd=tmp_path / "copy").stdout.strip() == oid


def test_call_that_cannot_wait_is_told_of_the_eviction_and_others_are_served(demo, tmp_path):
    for path in ("told/app", "told/other"):
        push(demo, path, tmp_path)
    with evicting(demo, "told/app"), client_of(demo) as patient, client_of(demo, 4) as hasty:
        assert patient.blobs.file("told/other", "file").data == b"told/other"
        with pytest.raises(errors.Unavailable, match="eviction"):
            hasty.blobs.file("told/app", "file")


def test_requests_name_the_eviction_that_keeps_the_node_from_applying_writes(demo, tmp_path):
    push(demo, "behind/app", tmp_path)
    oid = push(demo, "behind/other", tmp_path)
    with evicting(demo, "behind/app"), client_of(demo, 4) as hasty:
        with pytest.raises(errors.OutcomeUnknown) as write:
            hasty.refs.update("behind/other", [RefUpdate("refs/heads/new", oid, "")])
        listing = git("ls-remote", demo.url("n1", "behind/other"), check=False)
        assert "eviction" in listing.stderr
        assert "large push" not in listing.stderr
        assert "eviction" in str(write.value)
    assert "refs/heads/new" in git("ls-remote", demo.url("n1", "behind/other")).stdout
