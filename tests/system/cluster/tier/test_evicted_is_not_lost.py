"""The core's own work on a cluster whose packs are evicted. The loads are counted on every node."""

import io
import os
import re
import shutil
import tarfile
import urllib.request

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, refs_of
from support.git_lfs import ATTRIBUTES
from support.lfs_http import lfs_at
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.waiting import PATIENCE_S, eventually

import quorepo

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    folder = tmp_path_factory.mktemp("evicted")
    with Demo(folder / "demo", f"--set=tier.url={(folder / 'tier').as_uri()}") as demo:
        yield demo


@pytest.fixture(scope="module")
def client(demo):
    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=PATIENCE_S) as client:
        client.tier.enable()
        yield client


def counted(demo, name, labels=""):
    pattern = re.compile(rf"^quorepo_{name}\S*{labels}\S* (\S+)$", re.MULTILINE)
    return {node: sum(map(float, pattern.findall(demo.metrics(node)))) for node in demo.nodes}


def packs_of(demo, node, repository_id="*"):
    folder = demo.nodes[node].data_dir / "groups/1"
    return list(folder.glob(f"*/{repository_id}.git/objects/pack/*.pack"))


def push(demo, work: WorkTree, path):
    """A pack that is too large for its entry."""
    work.commit("large", {"large": os.urandom(300_000)})
    work.git("push", "--quiet", "--force", demo.url("n1", path), "main")


def faults(demo, client):
    """Of a whole pass on every node."""
    assert not client.cluster.verify(start=True).unreachable

    def ended():
        nodes = client.cluster.verify(start=False).nodes
        return not any(node.running for node in nodes) and nodes

    nodes = eventually(ended, what="verified")
    assert not any(counted(demo, "packs_missing").values())
    return [(node.node, one.kind, one.healed) for node in nodes for one in node.faults]


def test_a_damaged_pack_that_all_peers_have_evicted_is_healed_from_the_store(demo, client, work):
    push(demo, work, "damaged")
    client.tier.evict("damaged")
    clone(demo.url("n2", "damaged"), work.path.with_name("copy"))
    [pack] = packs_of(demo, "n2")
    sound = pack.read_bytes()
    pack.chmod(0o600)
    pack.write_bytes(sound[:1000] + bytes(100) + sound[1100:])
    assert faults(demo, client) == [("n2", "damaged", True)]
    assert pack.read_bytes() == sound
    client.tier.evict("damaged")


def test_voters_load_evicted_packs_to_check_a_consolidation_and_a_prune(
    demo, client, work, tmp_path
):
    push(demo, work, "upkeep")
    push(demo, work, "upkeep")
    client.tier.evict("upkeep")
    assert client.repositories.optimize("upkeep").packs_after == 1
    work.git("reset", "--hard", "main~")
    work.git("push", "--force", demo.url("n1", "upkeep"), "main")
    push(demo, work, "upkeep")  # stays, and the check of the prune walks it
    client.tier.evict("upkeep")
    before = counted(demo, "tier_loads_total")
    assert client.repositories.prune("upkeep", grace_s=0).objects_dropped == 3
    assert counted(demo, "tier_loads_total") == {node: count + 1 for node, count in before.items()}
    assert min(counted(demo, "replacement_checks_total", "passed").values()) >= 2
    client.tier.evict("upkeep")
    clone(demo.url("n3", "upkeep"), tmp_path / "copy")
    client.tier.evict("upkeep")


def test_raw_download_archive_merge_and_fork_reload_evicted_lfs_files_from_the_tier(
    demo, client, work, tmp_path
):
    files = {name: name.encode() * 1000 for name in ("first", "second")}
    work.commit("first", {".gitattributes": ATTRIBUTES, "first.bin": pointer(files["first"])})
    work.git("push", WITHOUT_FILES, demo.url("n1", "lfs"), "main")
    lfs_at(demo, "n1", "lfs").upload(files["first"])
    client.repositories.fork("lfs", "lfs-fork")
    lfs_at(demo, "n1", "lfs-fork").upload(files["second"])
    work.commit("second", {"second.bin": pointer(files["second"])})
    work.git("push", demo.url("n1", "lfs-fork"), "main")

    def get(path):
        request = urllib.request.Request(f"{demo.nodes['n2'].http}/lfs.git/{path}")
        request.add_header("Authorization", f"Bearer {demo.token}")
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
            return answer.read()

    def separate_fork():
        client.repositories.fork("lfs", "lfs-apart", separate=True)
        return lfs_at(demo, "n3", "lfs-apart").download(files["first"])

    def merge():
        client.operations.merge("lfs", "main", "main", source_repository="lfs-fork")
        assert lfs_at(demo, "n3", "lfs").download(files["second"]) == files["second"]
        return files["first"]

    def archive():
        with tarfile.open(fileobj=io.BytesIO(get("archive/main.tar.gz"))) as tar:
            return next(tar.extractfile(one).read() for one in tar if "first" in one.name)

    for read in (lambda: get("raw/main/first.bin"), archive, merge, separate_fork):
        for path in ("lfs", "lfs-fork"):
            client.tier.evict(path)
        assert read() == files["first"]
    for path in ("lfs", "lfs-apart"):  # the next test counts the packs on a disk
        client.tier.evict(path)


def test_fork_undelete_verify_and_rejoin_download_no_evicted_pack_from_the_tier(
    demo, client, work, tmp_path
):
    repositories = client.repositories
    push(demo, work, "cold")
    work.git("tag", "--annotate", "--message=first", "v1")
    work.git("push", demo.url("n1", "cold"), "v1")
    refs = refs_of(demo.url("n3", "cold"))  # a node that never had the tag would load it to list it
    demo.kill("n3")  # lags, and the others evict a pack that it never had
    push(demo, work, "missed")
    client.tier.evict("cold")
    client.tier.evict("missed")
    demo.restart("n3")
    demo.wait_until_whole()
    client.tier.evict("cold")
    before = counted(demo, "tier_loads_total")

    source_id = repositories.get("cold").repository_id
    repositories.fork("cold", "fork")
    repositories.delete("cold")
    repositories.fork("fork", "second")
    repositories.delete("fork")
    repositories.undelete(source_id)
    for node in demo.nodes:
        assert refs_of(demo.url(node, "second")) == refs_of(demo.url(node, "cold")) == refs
    assert faults(demo, client) == []
    assert counted(demo, "tier_loads_total") == before

    push(demo, work, "unstored")
    demo.kill("n3")
    shutil.rmtree(demo.nodes["n3"].data_dir)
    demo.restart("n3")
    demo.wait_until_whole()
    assert faults(demo, client) == []
    assert counted(demo, "tier_loads_total") == {**before, "n3": 0}
    assert packs_of(demo, "n3") == packs_of(demo, "n3", repositories.get("unstored").repository_id)
    assert len(packs_of(demo, "n3")) == 1
    for path in ("second", "missed"):
        clone(demo.url("n3", path), tmp_path / path)
    assert (
        "that the log names"
        not in demo.output() + (demo.directory.parent / "n3.restart.log").read_text()
    )
