"""A real cluster loses its majority under the pushes of all clients, and none reports a success."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.callbacks import SECRET, YES, serving_hook
from support.demo import Demo
from support.git import WorkTree, refs_of, use_ref_files
from support.other_clients import BY_NAME, CLIENTS, GO_GIT_WITH_PROGRESS, Program
from support.ssh import make_key, needs_openssh
from support.waiting import eventually

import quorepo

pytestmark = [pytest.mark.system, needs_openssh]

STORAGE = 1
TOPIC = "refs/heads/topic"
SETTINGS = (
    "callbacks.allow_http=true",
    "callbacks.allow_private=true",
    "raft.leader_fallback_timeout_s=10",  # the leader proposes every push before it steps down
)
# Half a second after its last read index, an edge asks a majority for the rights again, and refuses
# the push before the log has it. Killing the followers can take longer.
RIGHTS_STAY_FRESH = """
import sys
if "quorepo.rpc.node.edge_main" in sys.orig_argv:
    from quorepo.rpc.edge.reads import confirmations
    confirmations.FRESH_S *= 120
"""


class Writer:
    """One client with a repository of its own, and a commit that it has yet to push."""

    def __init__(self, demo, node, client, way, key):
        self.path = f"team/{client.name}-{way}"
        folder = key.parent / self.path
        self._run = Program(client, folder / "home", key if way == "ssh" else None)
        self._work = WorkTree(folder / "work")
        use_ref_files(self._work.path / ".git")
        self._work.commit("first")
        self._work.git("push", demo.url(node, self.path), "main")
        self.commit = self._work.commit("second")

        ssh = next(one["ssh"] for one in demo.status()["nodes"] if one["name"] == node)
        url = demo.url(node, self.path) if way == "http" else f"ssh://git@{ssh}/{self.path}"
        self._work.git("remote", "add", "origin", url)

    def push(self, *, check=True):
        refspec = f"refs/heads/main:{TOPIC}"
        return self._run("push", "origin", refspec, cwd=self._work.path, check=check)


@contextlib.contextmanager
def held_pushes(demo):
    """Gives a callback that holds each push just before it is proposed, and the event that lets all
    pushes continue."""
    released = threading.Event()
    with serving_hook() as hook:
        hook.answer = lambda _asked: released.wait() and YES
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as admin:
            admin.callbacks.set("team/", hook.url, secret=SECRET, timeout_s=60)
        try:
            yield hook, released
        finally:
            released.set()


@pytest.mark.parametrize(
    "clients",
    [
        pytest.param([BY_NAME[n] for n in ("git", "go-git", "libgit2", "dulwich")], id="four"),
        pytest.param([*CLIENTS, GO_GIT_WITH_PROGRESS], id="all", marks=pytest.mark.slow),
    ],
)
def test_pushes_that_only_the_leader_logged_are_uncertain_and_can_be_repeated(tmp_path, clients):
    make_key(key := tmp_path / "key")
    options = [f"--ssh-key={key}.pub", *(f"--set={setting}" for setting in SETTINGS)]
    (tmp_path / "sitecustomize.py").write_text(RIGHTS_STAY_FRESH)
    demo = Demo(tmp_path / "demo", *options)
    demo.environment["PYTHONPATH"] = str(tmp_path)
    with demo:
        leader = demo.leader(STORAGE)
        followers = [name for name in demo.nodes if name != leader]
        writers = [Writer(demo, leader, one, way, key) for one in clients for way in one.ways]

        with ThreadPoolExecutor(len(writers)) as pool, held_pushes(demo) as (hook, released):
            pushes = [pool.submit(writer.push, check=False) for writer in writers]
            eventually(lambda: len(hook.asked) == len(writers), what="all pushes are held")
            for name in followers:
                demo.kill(name)
            released.set()

            for writer, push in zip(writers, pushes, strict=True):
                done = push.result()
                assert done.returncode != 0, (writer.path, done.stdout)
                assert "may have been applied" in done.stdout, (writer.path, done.stdout)

            # The followers elect a leader that has none of these pushes.
            demo.kill(leader)
            for name in followers:
                demo.restart(name)
            demo.leader(STORAGE)
            demo.make_whole()
            for writer in writers:
                assert TOPIC not in refs_of(demo.url(leader, writer.path))
                writer.push()
                assert refs_of(demo.url(followers[0], writer.path))[TOPIC] == writer.commit
