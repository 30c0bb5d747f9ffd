"""A cluster without any writes frees deleted data, and keeps what forks and the backup need."""

import contextlib
import os

import pytest
from support.demo import Demo
from support.git import clone
from support.nodes.replicas import check_replicas, packs_of, repository_id_of
from support.waiting import eventually

from quorepo.cluster.state.reader import StateReader
from quorepo.storage.disk.layout import GroupLayout

pytestmark = pytest.mark.system


def holders(node):
    query = "SELECT repository_id FROM refs UNION SELECT repository_id FROM packs"
    with contextlib.closing(StateReader(GroupLayout(node.data_dir, 1))) as reader:
        return reader.read(lambda state: {row[0] for row in state.execute(query)})


def test_deleted_data_leaves_disks_and_states_even_of_a_node_that_was_down(work, tmp_path):
    settings = (
        f"backup.url={(tmp_path / 'archive').as_uri()}",
        "storage.sweep_interval_s=1",
        "storage.retired_retention_s=3",
        "storage.undelete_retention_s=5",
    )
    with Demo(tmp_path / "demo", *(f"--set={one}" for one in settings)) as demo:
        work.commit("shared", {"data": os.urandom(1 << 20)})
        work.git("push", "--quiet", demo.url("n1", "source"), "main")
        demo.cli("repo", "fork", "source", "fork")
        work.commit("own", {"data": os.urandom(1 << 20)})
        work.git("push", "--quiet", demo.url("n1", "source"), "main")
        source, fork = repository_id_of(demo, "source"), repository_id_of(demo, "fork")
        (own,) = set(packs_of(demo.nodes["n1"], source)) - set(packs_of(demo.nodes["n1"], fork))
        demo.cli("backup", "now")
        demo.kill("n3")
        demo.cli("repo", "delete", "source", "--yes", node="n1")

        def is_clean(name):
            node = demo.nodes[name]
            names = (one for _, _, files in os.walk(node.data_dir / "groups") for one in files)
            return not any(own in one for one in names) and holders(node) == {fork}

        eventually(lambda: is_clean("n1") and is_clean("n2"), timeout_s=90)
        demo.restart("n3")
        demo.wait_until_serving("n3")
        eventually(lambda: is_clean("n3"), timeout_s=90)
        check_replicas(demo, "fork", "n1")
        clone(demo.url("n3", "fork"), tmp_path / "clone")
        demo.cli("backup", "now")
        demo.cli("backup", "verify", "--all")
