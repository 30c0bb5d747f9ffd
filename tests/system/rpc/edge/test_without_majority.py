"""Two of three nodes are lost, and the operator prefers old clones to none."""

import json
import shutil

import pytest
from support.git import git, refs_of
from support.nodes.membership import readyz
from support.waiting import eventually

pytestmark = pytest.mark.system

CLUSTER_SETTINGS = ("git.serve_without_majority=true",)
PATH = "team/app"
WARNING = "remote: warning: no majority of this cluster answers: what you get may be "


@pytest.fixture
def demo(reused_cluster):
    return reused_cluster


def clone(demo, node, target):
    """What git says while it clones."""
    return git("clone", "--quiet", demo.url(node, PATH), str(target)).stderr


def test_node_without_a_majority_serves_clones_with_a_staleness_warning_and_refuses_pushes(
    demo, work, tmp_path
):
    oid = work.commit("first")
    work.git("push", "--quiet", demo.url("n1", PATH), "main")
    assert refs_of(demo.url("n3", PATH))["refs/heads/main"] == oid
    demo.kill("n1")
    demo.kill("n2")

    assert WARNING in clone(demo, "n3", tmp_path / "old")
    assert git("rev-parse", "HEAD", cwd=tmp_path / "old").stdout.strip() == oid
    work.commit("second")
    assert work.git("push", demo.url("n3", PATH), "main", check=False).returncode != 0
    eventually(lambda: readyz(demo, "n3", "?service=git-upload-pack")[0] == 200, what="n3 serves")
    assert readyz(demo, "n3")[0] == 503, "a node that is cut off gets no pushes"
    health = json.loads(demo.cli("cluster", "health", "-o", "json", node="n3", check=False).stdout)
    served = {one["node"]: one for one in health["served"]}
    assert health["verdict"] == "unavailable"
    assert (served["n3"]["clones"], served["n3"]["pushes"]) == (True, False)
    assert "they may be old" in served["n3"]["why"]
    status = " ".join(demo.cli("status", node="n3").stdout.split())  # it wraps at 80 columns
    assert "git clients get data that may be" in status
    assert "quorepo_reads_without_majority_total 0.0" not in demo.metrics("n3")

    # The processes after a restart have seen no majority at all.
    demo.kill("n3")
    demo.restart("n3")
    eventually(lambda: readyz(demo, "n3", "?service=git-upload-pack")[0] == 200, what="n3 serves")
    told = clone(demo, "n3", tmp_path / "older")
    assert WARNING in told
    assert "minutes old" in told or "seconds old" in told, "it was told on the disk"

    demo.restart("n1")
    eventually(
        lambda: work.git("push", demo.url("n1", PATH), "main", check=False).returncode == 0,
        what="a majority takes pushes",
    )

    def clones_without_warning():
        """A node that has missed the majority waits only half a second for it."""
        shutil.rmtree(tmp_path / "new", ignore_errors=True)
        return clone(demo, "n3", tmp_path / "new") == ""

    eventually(clones_without_warning)
    assert git("rev-parse", "HEAD", cwd=tmp_path / "new").stdout.strip() == work.head()


def test_node_with_an_emptied_disk_refuses_reads(demo, work, path):
    work.commit("first")
    work.git("push", "--quiet", demo.url("n1", path), "main")
    for name in demo.nodes:
        demo.kill(name)
    shutil.rmtree(demo.nodes["n3"].data_dir)
    demo.restart("n3")
    eventually(lambda: readyz(demo, "n3", "?service=git-upload-pack")[0] == 503, what="n3 answers")
    told = git("ls-remote", demo.url("n3", path), check=False)
    assert told.returncode != 0
    assert "no leader could confirm this request" in told.stderr
