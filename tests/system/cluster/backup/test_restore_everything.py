"""Real nodes on restored data directories, with real git."""

import contextlib
import datetime
import shutil
import subprocess
import sys

import pytest
from support.backup.lost_cluster import LostCluster, NewNode, contents
from support.commands import run_quorepo
from support.demo import Demo, free_base_port
from support.git import WorkTree, clone, git, refs_in, refs_of
from support.lfs_http import lfs_at
from support.nodes.demo_access import PATH, git_status, new_user, push_app
from support.waiting import PATIENCE_S, eventually

import quorepo

pytestmark = pytest.mark.system

QUOREPO = [sys.executable, "-m", "quorepo"]


def lock(demo, node):
    lfs = lfs_at(demo, node, PATH)
    return lfs.ask("POST", f"/{PATH}.git/info/lfs/locks", '{"path": "a.bin"}', lfs.headers).status


def connect(demo, node):
    return quorepo.Client(demo.nodes[node].grpc, token=demo.token, timeout_s=PATIENCE_S)


def land(demo, node, work):
    return work.git("push", demo.url(node, "landed"), "HEAD:refs/land/main").stderr


def fill_work_tables(demo, folder):
    """Fills the tables of state format 7, and returns a check of them on any node."""
    work, url = WorkTree(folder / "lander"), demo.url("n1", "landed")
    first, second = work.commit("first"), work.commit("second", {"second": "2"})
    work.git("push", url, "main", "main:side")
    work.git("reset", "--hard", first)
    work.commit("mine", {"mine": "1"})
    assert "(rebased)" in land(demo, "n1", work)
    with connect(demo, "n1") as client:
        client.refs.set_default_branch("landed", "side")
        demo.cli("backup", "now")  # so the rows above come from a base, and the fork from the log
        end = client.repositories.fork("landed", "part", only="side", expires_in_s=3600).expire_time
    assert end is not None

    def check(demo, node):
        assert "skipped 1 that landed before" in land(demo, node, work)
        assert refs_of(demo.url(node, "part")) == {"HEAD": second, "refs/heads/side": second}
        with connect(demo, node) as client:
            assert client.repositories.get("part").expire_time == end
        past = clone(demo.url(node, "landed.git/at/1.1"), folder / f"past-{node}")
        assert refs_in(past)["refs/heads/main"] == second
        assert git("symbolic-ref", "HEAD", cwd=past).stdout == "refs/heads/main\n"

    return check


def test_restored_cluster_has_refs_lfs_and_users_and_leaves_the_archive_unchanged(tmp_path):
    archive = tmp_path / "archive"
    backup = ["--set", f'backup.url="{archive.as_uri()}"']
    with Demo(tmp_path / "old", *backup, '--set=git.hidden_refs=["refs/a"]', nodes=1) as old:
        push_app(old, tmp_path / "work")
        lfs_at(old, "n1", PATH).upload(b"content")
        assert lock(old, "n1") == 201
        check_work_tables = fill_work_tables(old, tmp_path)
        kept, gone = new_user(old), new_user(old)
        refs = refs_of(old.url("n1", PATH))
        moment = datetime.datetime.now(datetime.UTC).isoformat()
        old.cli("repo", "delete", PATH, "--yes")
        old.cli("user", "disable", gone.user)
        old.cli("backup", "now")
    before, restore = contents(archive), ["--restore-from", str(archive), "--at", moment]

    assert 'hidden_refs = ["refs/a"]' in NewNode(tmp_path / "lax", archive).refusal("--yes")

    port = ["--base-port", str(free_base_port(3))]
    fencing = [*QUOREPO, "demo", "--ephemeral", *port, *restore, *backup]
    refused = subprocess.run(fencing, capture_output=True, text=True, timeout=120, check=False)
    assert "would supersede" in refused.stderr

    with Demo(tmp_path / "new", *restore) as new:
        for group in new.status()["groups"]:
            assert sorted(one["role"] for one in group["replicas"]) == ["leader", "voter", "voter"]
        assert refs_of(new.url("n2", PATH)) == refs
        git("fsck", cwd=clone(new.url("n3", PATH), tmp_path / "clone"))
        assert lfs_at(new, "n3", PATH).download(b"content") == b"content"
        assert lock(new, "n2") == 409
        assert len(list(new.directory.glob("n?/**/rehearsal"))) == 3
        # The restore filled n1. n3 began empty.
        assert 'msg="snapshot installed" group=1 ' in (new.directory / "logs/n3.log").read_text()
        check_work_tables(new, "n1")
        check_work_tables(new, "n3")
        assert [git_status(new, "n2", user.token) for user in (kept, gone)] == [200, 401]
        work = WorkTree(tmp_path / "more", "more")
        work.commit("after the restore")
        work.git("push", "-q", new.url("n2", PATH), "more")
        eventually(
            lambda: new.cli("cluster", "health", check=False).returncode == 0,
            timeout_s=60,
            what="health",
        )
    assert contents(archive) == before


def test_empty_cluster_restores_a_repository_of_many_packs_and_continues_the_archive(tmp_path):
    with contextlib.closing(LostCluster(tmp_path)) as lost:
        head = lost.create_with_commits("app", 120)
        lost.save()
    settings = [
        "limits.open_packs_max=16",
        "storage.packs_max=4",
        "storage.consolidation_interval_s=0.2",
    ]
    with Demo(tmp_path / "demo", *(f"--set={one}" for one in settings), nodes=1) as demo:
        demo.kill("n1")
        backup = {"QUOREPO_BACKUP__URL": lost.root.as_uri()}
        config = demo.directory / "config/n1.toml"
        restore = ["restore", "--from", str(lost.root), "--config", str(config), "--yes"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(*next(iter(backup.items())))
            demo.cli(*restore)

        def packs():
            return len(list(demo.directory.glob("n1/groups/1/repositories/*/objects/pack/*.pack")))

        assert 4 < packs() <= 16
        demo.restart("n1", **backup)
        eventually(
            lambda: demo.cli("backup", "now", check=False).returncode == 0,
            timeout_s=60,
            what="a base",
        )
        cloned = clone(demo.url("n1", "app"), tmp_path / "clone")
        assert refs_in(cloned)["refs/heads/main"] == head
        eventually(lambda: packs() <= 4, timeout_s=60, what="consolidation")
    report = NewNode(tmp_path / "third", lost.root).restore("--dry-run")
    assert (report["timeline"], report["refs"]) == (2, {"app": {"refs/heads/main": head}})


@contextlib.contextmanager
def serving(node):
    node.config.write_text(node.config.read_text().replace("[::]:", "127.0.0.1:"))
    with subprocess.Popen([*QUOREPO, "serve", "--config", node.config]) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.mark.parametrize("way", ["bootstrap", "bootstrap_expect", "join"])
def test_steps_printed_by_restore_work_for_every_bootstrap_method(tmp_path, way):
    with contextlib.closing(LostCluster(tmp_path)) as lost:
        lost.create_with_commits("app", 1)
        lost.save()
    port = free_base_port(2)
    peers = [f"127.0.0.1:{port + 3}", f"127.0.0.1:{port + 13}"]
    joins = [f"--join={peer}" for peer in peers]
    together = ["--bootstrap-expect=2", *joins]
    ways = {"bootstrap": ["--bootstrap"], "bootstrap_expect": together, "join": joins[1:]}
    first = NewNode(tmp_path / "n1", lost.root, f"--base-port={port}", *ways[way])
    other = together if way == "bootstrap_expect" else joins[:1]
    second = NewNode(tmp_path / "n2", lost.root, f"--base-port={port + 10}", *other)
    secrets = tmp_path / "n1/secrets"
    if way == "join":
        assert "secrets/tokens" in first.refusal("--yes")
        NewNode(tmp_path / "kept", lost.root)
        shutil.copytree(tmp_path / "kept/secrets", secrets, dirs_exist_ok=True)
    first.restore()

    def ask(*arguments, at=port):
        client = [f"--endpoint=127.0.0.1:{at + 1}", f"--token-file={secrets}/admin-token"]
        command = [*client, f"--ca-file={tmp_path}/n1/tls/ca.pem", *arguments]
        eventually(lambda: run_quorepo(*command), timeout_s=90, what=" ".join(arguments))

    with serving(first):
        if way == "bootstrap_expect":
            shutil.copytree(secrets, tmp_path / "n2/secrets", dirs_exist_ok=True)
        else:
            ask("node", "token", f"--file={tmp_path}/n2/secrets/join-token")
        with serving(second):
            if way == "bootstrap_expect":
                ask("node", "add", "n2", "--peer-address", peers[1], "--yes")
            ask("ref", "list", "app", at=port + 10)
            ask("cluster", "verify")
