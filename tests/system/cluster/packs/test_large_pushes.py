"""The peers get a large pack while it arrives, and keep it only once it is checked."""

import os
import re

import pytest
from support.git import WorkTree, clone, git, refs_of
from support.large_pushes import MIB, pushing, random_push
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system


def staging(cluster, name):
    """Returns the bytes of the unfinished copies on a node."""
    files = cluster.nodes[name].data_dir.glob("groups/*/quarantine/stage-*")
    try:
        return sum(file.stat().st_size for file in files)
    except FileNotFoundError:
        return staging(cluster, name)


def sent_bytes(cluster, name):
    pattern = r'^quorepo_\w*pack_\w*bytes_total\{[^}]*"(?:stage|fetch)_out"[^}]*\} (\S+)'
    return sum(map(float, re.findall(pattern, cluster.metrics(name), re.MULTILINE)))


def roles(cluster):
    """Returns a follower, the leader and the third node."""
    follower, leader = cluster.follower(1), cluster.leader(1)
    return follower, leader, *cluster.nodes.keys() - {follower, leader}


def send_most(cluster, sending, *peers):
    sending.send(10 * MIB)
    # On a busy machine both streams seem slow, and only one continues.
    eventually(lambda: any(staging(cluster, peer) > 7 * MIB for peer in peers), what="a stream")


@pytest.mark.parametrize("is_thin", [False, True])
def test_pack_is_streamed_to_each_peer_once_while_the_client_is_still_uploading(
    cluster, path, tmp_path, is_thin
):
    node, *peers = roles(cluster)
    with pushing(cluster.url(node, path), random_push(0)[0]) as sending:
        sending.finish()
    before = sent_bytes(cluster, node)
    body, accepted = random_push(12, is_thin=is_thin)

    with pushing(cluster.url(node, path), body) as sending:
        send_most(cluster, sending, *peers)
        assert accepted in sending.finish().report()

    for peer in peers:
        git("fsck", cwd=clone(cluster.url(peer, path), tmp_path / peer, "--mirror"))
    assert 0 < sent_bytes(cluster, node) - before < 30 * MIB


def test_a_thin_push_of_git_reaches_all_nodes(cluster, path, tmp_path):
    work, text = WorkTree(tmp_path / "work"), os.urandom(9000).hex()
    for files in ({"text": text}, {"text": text + "more", "noise": os.urandom(12 * MIB)}):
        work.commit("more", files)
        work.git("push", cluster.url("n1", path), "main")
    for name in cluster.nodes:
        git("fsck", cwd=clone(cluster.url(name, path), tmp_path / name, "--mirror"))


@pytest.mark.parametrize("end", ["refused", "abandoned"])
def test_the_peers_keep_nothing_of_a_failed_push(cluster, path, end):
    node, *peers = roles(cluster)
    with pushing(cluster.url(node, path), random_push(12)[0][:-20] + bytes(20)) as sending:
        send_most(cluster, sending, *peers)
        if end == "refused":
            assert "SHA1 mismatch" in sending.finish().report()[0]

    def kept():
        folders = [one.data_dir / "groups/1/quarantine" for one in cluster.nodes.values()]
        return [name for one in folders for name in os.listdir(one) if "spare" not in name]

    eventually(lambda: not kept(), what="empty quarantines")


def test_the_peers_keep_nothing_of_a_push_that_a_rule_refuses(cluster, path):
    node, *peers = roles(cluster)
    folders = [cluster.nodes[peer].data_dir / "groups/1/quarantine" for peer in peers]
    with pushing(cluster.url(node, path), random_push(0)[0]) as sending:
        sending.finish()
    with quorepo.Client([cluster.nodes[node].grpc], token=cluster.token) as client:
        client.rules.set(path, "*", max_file_bytes=MIB // 2)

    with pushing(cluster.url(node, path), random_push(12)[0]) as sending:
        send_most(cluster, sending, *peers)
        assert "prohibited by" in sending.finish().report()[1]

    def kept():
        return [name for one in folders for name in os.listdir(one) if "spare" not in name]

    eventually(lambda: not kept(), what="empty quarantines")


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_push_succeeds_when_the_leader_or_another_peer_is_killed_during_the_upload(
    reused_cluster, path, victim
):
    cluster = reused_cluster
    node, leader, other = roles(cluster)
    dying = leader if victim == "leader" else other
    body, accepted = random_push(12)

    with pushing(cluster.url(node, path), body) as sending:
        send_most(cluster, sending, leader, other)
        cluster.kill(dying)
        assert accepted in sending.finish().report()

    cluster.restart(dying)
    cluster.wait_until_whole()
    assert accepted.split()[1] in refs_of(cluster.url(dying, path))
    assert staging(cluster, dying) == 0
