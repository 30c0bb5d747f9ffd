"""`quorepo node export` gives plain repositories from a disk that a power cut left behind."""

import hashlib
import json
import random
import shutil

import pytest
from support.commands import run_quorepo
from support.demo import Demo
from support.git import WorkTree, git, refs_in
from support.git_lfs import ATTRIBUTES, LfsTree
from support.lfs_http import lfs_at
from support.lfs_pointers import pointer

import quorepo

pytestmark = pytest.mark.system

LONG = "team/" + "x" * 255


def export(config, target, *options):
    return run_quorepo("node", "export", "--config", config, *options, target, check=False)


def content_of(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


@pytest.fixture(scope="module")
def cut(tmp_path_factory):
    """The state has forgotten the last pushes, and the files of small packs are torn."""
    folder = tmp_path_factory.mktemp("export")
    work, sha256 = WorkTree(folder / "work"), WorkTree(folder / "sha256", object_format="sha256")
    # `make test` has no git-lfs, so the files go by its API.
    (work.path / ".gitattributes").write_text(ATTRIBUTES)
    with Demo(folder / "demo", "--set", 'git.hidden_refs=["refs/keep"]', nodes=1) as demo:
        node, config = demo.nodes["n1"], demo.directory / "config/n1.toml"
        demo.cli("repo", "create", "team/app")
        lfs_at(demo, "n1", "team/app").upload(b"a")
        large = random.Random(0).randbytes(300_000)
        first = work.commit("large", {"large": large, "a.bin": pointer(b"a")})
        work.git("tag", "--annotate", "--message=Release", "v1")
        sha256.commit("longer ids")
        sha256.git("push", "-q", demo.url("n1", "other/sha256"), "main")
        work.git("push", "-q", "--tags", demo.url("n1", "team/app"), "main")
        with quorepo.Client(node.grpc, token=demo.token) as client:
            client.refs.update("team/app", [quorepo.types.RefUpdate("refs/keep/1", first, "")])
            for path in ("team/gone", LONG):
                client.repositories.fork("team/app", path)
            gone = client.repositories.delete("team/gone").repository_id
            refused = export(config, folder / "never")
            assert (refused.returncode, "stop the node" in refused.stderr) == (5, True)
        states = folder / "states"
        states.mkdir()
        for path in node.data_dir.glob("groups/1/state.*"):
            shutil.copy(path, states)
        lfs_at(demo, "n1", "team/app").upload(b"b")
        last = work.commit("only in the journal", {"b.bin": pointer(b"b")})
        work.git("push", "-q", demo.url("n1", "team/app"), "main")
        demo.kill("n1")
        assert export(config, folder / "first").returncode == 0
    shutil.copytree(states, node.data_dir / "groups/1", dirs_exist_ok=True)
    for pack in node.data_dir.glob("groups/1/repositories/*/objects/pack/*.pack"):
        if pack.stat().st_size < 100_000:
            pack.write_bytes(b"")
    tag = work.git("rev-parse", "v1").stdout.strip()
    refs = {"refs/heads/main": last, "refs/keep/1": first, "refs/tags/v1": tag}
    return config, node.data_dir, refs, gone


@pytest.fixture
def copied(cut, tmp_path, monkeypatch):
    """A data directory to damage."""
    shutil.copytree(cut[1], tmp_path / "data")
    monkeypatch.setenv("QUOREPO_NODE__DATA_DIR", str(tmp_path / "data"))
    return tmp_path / "data"


def test_every_acknowledged_push_is_exported_and_the_disk_stays_as_it_is(cut, tmp_path):
    config, data_dir, refs, gone = cut
    before = content_of(data_dir)
    done = export(config, tmp_path / "out", "-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert content_of(data_dir) == before
    folders = {one["path"]: one["folder"] for one in json.loads(done.stdout)["repositories"]}
    assert folders.keys() == {"team/app", "team/gone", LONG, "other/sha256"}
    assert folders["team/app"] == str(tmp_path / "out/team/app.git")
    assert folders["team/gone"] == str(tmp_path / f"out/deleted/{gone}/team/gone.git")
    assert refs_in(tmp_path / "out/team/app.git") == refs
    for folder in folders.values():
        git("--git-dir", folder, "fsck", "--strict")
        git("--git-dir", folder, "rev-parse", "--verify", "HEAD")
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == [
        "deleted", "other", "team", "unnamed",
    ]  # fmt: skip


def test_git_lfs_clones_the_files_of_an_export(cut, tmp_path):
    assert export(cut[0], tmp_path / "out").returncode == 0
    cloned = LfsTree(tmp_path / "clone", url=(tmp_path / "out/team/app.git").as_uri()).path
    assert [(cloned / name).read_text() for name in ("a.bin", "b.bin")] == ["a", "b"]


def test_below_option_selects_a_folder_and_an_unsafe_target_is_refused(cut, tmp_path):
    config, data_dir, *_ = cut
    assert export(config, tmp_path / "out", "--below", "other/").returncode == 0
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["other"]
    for target, words in ((tmp_path / "out", "not empty"), (data_dir / "out", "would be lost")):
        refused = export(config, target)
        assert (refused.returncode, words in refused.stderr) == (5, True)
    assert export(config, tmp_path / "none", "--below", "oth").returncode == 1


def test_each_incompletely_exported_repository_is_reported(cut, copied, tmp_path):
    for pack in copied.rglob("*.pack"):
        if pack.stat().st_size > 100_000:
            with pack.open("r+b") as file:
                file.seek(100_000)
                file.write(bytes(100))
    done = export(cut[0], tmp_path / "out")
    assert done.returncode == 6
    named = [line for line in done.stdout.splitlines() if line.startswith("not whole: ")]
    assert {line.split()[2] for line in named} == {"team/app", "team/gone", LONG}
    assert all("is unreadable" in line for line in named)
    assert "keep the data directory" in done.stderr


def test_a_damaged_lfs_file_is_named_and_set_aside(cut, copied, tmp_path):
    oid = hashlib.sha256(b"b").hexdigest()
    next(copied.rglob(oid)).write_text("c")
    done = export(cut[0], tmp_path / "out")
    assert (done.returncode, done.stdout.count(f"LFS file {oid} is missing or")) == (6, 1)
    assert [path.parent.name for path in (tmp_path / "out").rglob(oid)] == ["bad"]


def test_damaged_journal_exports_the_applied_state_with_a_warning(cut, copied, tmp_path):
    segment = max((copied / "journal").iterdir(), key=lambda path: path.stat().st_size)
    with segment.open("r+b") as file:
        file.write(bytes(100))
    done = export(cut[0], tmp_path / "out")
    assert (done.returncode, "latest pushes may be missing" in done.stdout) == (6, True)
    assert refs_in(tmp_path / "out/team/app.git")["refs/heads/main"] == cut[2]["refs/keep/1"]
