"""dulwich's `Repo` opens a repository where a running node stores it."""

import random

import pytest
from dulwich.repo import Repo
from support.demo import Demo
from support.git import WorkTree
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    with Demo(tmp_path_factory.mktemp("store") / "demo", nodes=1) as running:
        yield running


def objects_of_git(work):
    """The type of each object that a ref reaches, by id."""
    ids = work.git("rev-list", "--objects", "--no-object-names", "--all").stdout.split()
    listed = work.git("cat-file", "--batch-all-objects", "--batch-check").stdout.splitlines()
    return {oid: kind for oid, kind, _ in map(str.split, listed) if oid in ids}


def objects_of_dulwich(folder):
    """Reads every object, and hashes its content again."""
    found = {}
    with Repo(folder) as repo:
        assert repo.get_refs() == {}  # they are in the replicated state
        for oid in repo.object_store:
            stored = repo[oid]
            content = stored.as_raw_string()
            header = b"%s %d\0" % (stored.type_name, len(content))
            assert repo.object_format.hash_object_hex(header + content) == oid
            found[oid.decode()] = stored.type_name.decode()
    return found


def packs_in(folder):
    return sorted(folder.glob("objects/pack/*.pack"), key=lambda pack: pack.stat().st_size)


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_dulwich_reads_every_object_that_git_pushed(demo, path, tmp_path, object_format):
    node, work = demo.nodes["n1"], WorkTree(tmp_path / "work", object_format=object_format)
    large = random.Random(0).randbytes(300_000)

    def push(to):
        work.git("push", "--quiet", "--thin", "--tags", demo.url("n1", to), "main")

    def folder_of(name):
        repository_id = client.repositories.get(name).repository_id
        return node.data_dir / f"groups/1/repositories/{repository_id}.git"

    with quorepo.Client(node.grpc, token=demo.token) as client:
        work.commit("travels in its log entry")
        work.git("tag", "--annotate", "--message=Release", "v1")
        push(path)
        work.commit("too large for a log entry", {"deep/large": large})
        push(path)
        work.commit("a delta against the stored file", {"deep/large": large + b"more"})
        push(path)
        folder, pushed = folder_of(path), objects_of_git(work)
        inline, whole, completed = (pack.read_bytes() for pack in packs_in(folder))
        assert len(inline) < 1000 < len(large) < len(whole)
        assert int.from_bytes(completed[8:12]) > 4  # git sent four objects; the node added bases
        assert objects_of_dulwich(folder) == pushed

        client.repositories.fork(path, f"{path}-fork")
        work.commit("only in the fork")
        push(f"{path}-fork")
        forked = objects_of_git(work)

        client.repositories.optimize(path)
        eventually(lambda: len(packs_in(folder)) == 1)
        assert objects_of_dulwich(folder) == pushed
        assert objects_of_dulwich(folder_of(f"{path}-fork")) == forked
