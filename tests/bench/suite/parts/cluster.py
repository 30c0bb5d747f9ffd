"""Three nodes beside one git server: many agents, single calls of the API, and a killed leader.

The peer is the distribution's git. Its processes start faster, which decides these small requests.
"""

import os
import statistics
import subprocess

from support.demo import Demo
from support.git import WorkTree

import quorepo
from bench import agents, failover
from bench.suite.costs import timed
from bench.suite.processes import Process
from bench.suite.rows import RATE
from quorepo.types import FileAction, Signature

_LOAD_S = 7
_STORAGE_GROUP = 1
_CALLS = 100
_KILLS = 5


def run(site, recorder):
    site.optimize_git()
    folder = site.workspace.cleared("cluster")
    folder.mkdir()
    with recorder.attempt("three nodes: agents"):
        _agents(agents.Bench(folder, _LOAD_S, program=None), site.old_git, recorder)

    with Demo(folder / "demo") as demo:
        demo.wait_until_whole()
        _calls(site, demo, recorder)

        work = WorkTree(folder / "work")
        gaps_ms = [1000 * failover.one_run(demo, work, number) for number in range(_KILLS)]
        name = "from kill -9 of the leader to the next push"
        recorder.add(f"{name}, median time", statistics.median(gaps_ms))
        recorder.add(f"{name}, longest time", max(gaps_ms))


def _agents(load, git, recorder):
    peer, path = git.name, str(git.program.parent)

    def add_cpu(what, ours, theirs):
        (server,) = theirs["process_cpu_ms_each"].values()
        recorder.add(
            f"three nodes: {what}", ours["server_cpu_ms_each"], peer, server["descendants"]
        )
        recorder.add(f"the leader's core process: {what}", ours["leader_core_ms"])

    for what, workload in (
        ("pushes of 32 agents to one repository", "one"),
        ("pushes of 32 agents to a repository each", "many"),
        ("clones of depth 1 while the branch moves", "clone"),
    ):
        ours, theirs = load.nodes(3, workload=workload), load.git(path, workload=workload)
        recorder.add(f"three nodes: {what}", ours["per_second"], peer, theirs["per_second"], RATE)
        if workload == "one":
            add_cpu("a push among 32", ours, theirs)

    ours, theirs = load.nodes(3, agents=1, seconds=3), load.git(path, agents=1, seconds=3)
    recorder.add("three nodes: a lone push, time", ours["p50_ms"], peer, theirs["p50_ms"])
    add_cpu("a lone push", ours, theirs)


def _calls(site, demo, recorder):
    """Times calls at a follower, which asks the leader before each read."""
    follower = demo.follower(_STORAGE_GROUP)
    site.push(demo.url(follower, "app"))
    with quorepo.Client(demo.nodes[follower].grpc, token=demo.token) as client:
        client.commits.last_for_path("app", site.samples.busy_files[0], "main")
        for node in demo.nodes.values():
            Process(node.pid).settle()
        _reads(site, client, recorder)
        _commits(site, client, recorder)


def _reads(site, client, recorder):
    git, commits = site.old_git, site.samples.line
    ours = timed("quorepo", lambda oid: client.commits.get("app", oid))

    def agrees(commit, text):
        return text.startswith(f"tree {commit.tree_oid}".encode())

    theirs = timed(git.name, lambda oid: git("cat-file", "commit", oid))
    recorder.compare("three nodes: read a commit, time", commits[:_CALLS], ours, theirs, agrees)

    command = [git.program, "-C", git.folder, "cat-file", "--batch"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=git.workspace.environment, **pipes) as batch:

        def read(oid):
            batch.stdin.write(f"{oid}\n".encode())
            batch.stdin.flush()
            size = int(batch.stdout.readline().split()[2])
            return batch.stdout.read(size + 1)

        name = "three nodes: read a commit beside an open git cat-file, time"
        recorder.compare(name, commits[_CALLS : 2 * _CALLS], ours, timed(git.name, read), agrees)


def _commits(site, client, recorder):
    git, author = site.old_git.shared_clone("commits.git"), Signature("a", "a@example.com")
    git("read-tree", "main")

    def commit(content):
        actions = [FileAction("write", "trial.bin", content)]
        return client.operations.commit_files(
            "app", "main", actions, message="x", author=author
        ).tree_oid

    def commit_with_git(content):
        blob = git.line("hash-object", "-w", "--stdin", stdin=content)
        git("update-index", "--add", "--cacheinfo", f"100644,{blob},trial.bin")
        tree = git.line("write-tree")
        git("update-ref", "refs/heads/main", git.line("commit-tree", "-p", "main", "-m", "x", tree))
        return tree

    contents = [os.urandom(1024) for _ in range(_CALLS // 2)]
    sides = timed("quorepo", commit), timed(git.name, commit_with_git)
    recorder.compare("three nodes: commit a file, time", contents, *sides)
