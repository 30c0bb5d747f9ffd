"""The git protocol through real nodes: what a client asks of one holds on the others."""

import itertools
import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git, refs_of
from support.waiting import eventually

import quorepo
from quorepo.storage.disk.layout import GroupLayout

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]


def test_of_two_first_pushes_in_different_formats_one_wins_on_all_nodes(
    cluster: Demo, path: str, tmp_path: Path
) -> None:
    trees = {name: WorkTree(tmp_path / name, object_format=name) for name in ("sha1", "sha256")}
    heads = {name: tree.commit("first") for name, tree in trees.items()}

    def push(name: str, node: str, to: str) -> bool:
        done = trees[name].git("push", cluster.url(node, to), f"main:{name}", check=False)
        assert done.returncode == 0 or re.search("object format|hash algorithm", done.stderr)
        return done.returncode == 0

    for number, nodes in enumerate([("n1", "n2"), ("n2", "n3"), ("n3", "n1")]):
        with quorepo.Client(cluster.nodes["n1"].grpc, token=cluster.token) as client:
            made = client.repositories.create(f"{path}-{number}")
        with ThreadPoolExecutor() as pool:
            results = list(pool.map(push, trees, nodes, [made.path] * 2))
        [winner] = itertools.compress(trees, results)

        for name, node in cluster.nodes.items():
            refs = refs_of(cluster.url(name, made.path))
            assert refs == {"HEAD": heads[winner], f"refs/heads/{winner}": heads[winner]}
            folder = GroupLayout(node.data_dir, 1).repository(made.repository_id)
            assert (
                git("--git-dir", str(folder), "cat-file", "-t", heads[winner]).stdout == "commit\n"
            )


def test_sha256_push_to_a_sha1_repository_is_refused_with_steps_that_fix_it(
    cluster: Demo, path: str, tmp_path: Path
) -> None:
    cluster.cli("repo", "create", path, "--object-format", "sha1")
    work, url = WorkTree(tmp_path / "work", object_format="sha256"), cluster.url("n1", path)
    work.commit("first")
    told = work.git("push", url, "main", check=False).stderr
    delete, create = map(shlex.split, re.findall(r"`quorepo (.*?)`", told))
    cluster.cli(*delete, "--yes")
    cluster.cli(*create)
    work.git("push", url, "main")


def test_a_sha256_repository_is_created_pushed_to_and_cloned(
    cluster: Demo, work: WorkTree, path: str, tmp_path: Path
) -> None:
    cluster.cli("repo", "create", path, "--object-format", "sha256")
    tree = tmp_path / "sha256"
    git("init", "--quiet", "--object-format=sha256", "--initial-branch=main", str(tree))
    for number in range(3):
        (tree / "file.txt").write_text("line\n" * 500 + f"{number}\n")
        git("add", ".", cwd=tree)
        git("commit", "--quiet", f"--message=change {number}", cwd=tree)
        git("push", "--quiet", cluster.url("n1", path), "main", cwd=tree)
    oid = git("rev-parse", "HEAD", cwd=tree).stdout.strip()
    assert len(oid) == 64
    for version in "0", "2":
        target = clone(cluster.url("n2", path), tmp_path / version, f"protocol.version={version}")
        assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == oid
    shallow = clone(cluster.url("n3", path), tmp_path / "shallow", "--depth=1")
    assert git("rev-list", "--count", "HEAD", cwd=shallow).stdout.strip() == "1"
    work.commit("in SHA-1")
    refused = work.git("push", cluster.url("n1", path), "main", check=False)
    assert "does not support this repository's hash algorithm" in refused.stderr


def test_push_options_are_in_the_log_of_a_majority(
    cluster: Demo, work: WorkTree, path: str
) -> None:
    work.commit("first")
    option = f"marker.of={path}"
    work.git("push", "--quiet", "-o", option, cluster.url("n1", path), "main")

    def has_it(node: str) -> bool:
        journal = cluster.nodes[node].data_dir / "journal"
        files = (file for file in journal.iterdir() if file.is_file())
        return any(option.encode() in file.read_bytes() for file in files)

    def holders() -> int:
        return sum(map(has_it, cluster.nodes))

    eventually(lambda: holders() >= 2, what="the option is in two journals")


def test_the_objects_of_a_deleted_branch_are_served_on_every_node(
    cluster: Demo, work: WorkTree, path: str, tmp_path: Path
) -> None:
    work.commit("first")
    work.git("checkout", "--quiet", "-b", "secret")
    secret = work.commit("secret", {"secret.txt": "secret\n"})
    blob = work.git("rev-parse", "HEAD:secret.txt").stdout.strip()
    work.git("push", "--quiet", cluster.url("n1", path), "main", "secret")
    work.git("push", "--quiet", cluster.url("n1", path), "--delete", "secret")
    for node, version, oid in itertools.product(cluster.nodes, ("0", "2"), (secret, blob)):
        git("init", "--quiet", str(job := tmp_path / f"{node}-{version}-{oid}"))
        git("-c", f"protocol.version={version}", "fetch", cluster.url(node, path), oid, cwd=job)


def test_head_is_the_configured_default_branch_or_the_first_pushed_branch(
    cluster: Demo, work: WorkTree, path: str, tmp_path: Path
) -> None:
    cluster.cli("repo", "create", path, "--default-branch", "refs/heads/trunk")
    git("clone", "--quiet", cluster.url("n2", path), str(tmp_path / "empty"))
    head = git("symbolic-ref", "HEAD", cwd=tmp_path / "empty").stdout.strip()
    assert head == "refs/heads/trunk"
    other = path + "-other"
    oid = work.commit("first")
    work.git("push", "--quiet", cluster.url("n1", other), "HEAD:refs/heads/devel")
    target = clone(cluster.url("n3", other), tmp_path / "clone")
    assert git("symbolic-ref", "HEAD", cwd=target).stdout.strip() == "refs/heads/devel"
    assert refs_of(cluster.url("n2", other))["HEAD"] == oid


def test_the_default_branch_of_a_repository_is_shown_and_changed(cluster, work, tmp_path):
    path = "team/.github"  # a name that forges take
    work.commit("first")
    work.git("push", "-q", cluster.url("n1", path), "main", "main:trunk")
    assert cluster.cli("repo", "default-branch", path).stdout == "refs/heads/main\n"
    cluster.cli("repo", "default-branch", path, "trunk", node="n2")
    told = json.loads(cluster.cli("repo", "default-branch", path, "-o", "json", node="n3").stdout)
    assert told == {"path": path, "default_branch": "refs/heads/trunk"}
    clone(cluster.url("n3", path), tmp_path / "clone")
    assert git("branch", "--show-current", cwd=tmp_path / "clone").stdout == "trunk\n"
