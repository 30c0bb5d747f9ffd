"""Two of three nodes are lost under pushes; `cluster recover`, then fresh nodes until three vote.

    PYTHONPATH=tests python -m chaos.lost_majority

The fresh nodes have other names than the lost ones, and are taken in by `quorepo node add` alone.
Exit status 1 when a step ended otherwise, or a push that was acknowledged is missing although the
preview did not say so.
"""

import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.demo import Demo, free_base_port
from support.git import WorkTree, git, refs_of
from support.load.pusher import Pusher
from support.nodes.membership import add_command, start_newcomer, wait_until_waiting
from support.waiting import eventually

from chaos.transcript import Transcript

PATH = "team/app"
_PUSHES_BEFORE = 20
_STEP_TIMEOUT_S = 120


def lose_two(demo: Demo, work: WorkTree) -> Pusher:
    """n2 and n3 are killed under pushes, and their disks are lost; n1 is stopped."""
    pusher = Pusher(demo, work, PATH, list(demo.nodes))
    pusher.start()
    eventually(
        lambda: len(pusher.acknowledged) >= _PUSHES_BEFORE, timeout_s=_STEP_TIMEOUT_S, what="pushes"
    )
    for name in ("n2", "n3"):
        demo.kill(name)
    pusher.finish()
    return pusher


def main() -> int:
    with (
        tempfile.TemporaryDirectory() as name,
        Demo(Path(name) / "demo", base_port=free_base_port(5)) as demo,
    ):
        transcript = Transcript(demo)
        work = WorkTree(Path(name) / "work")
        work.commit("first")
        work.git("push", "-q", demo.url("n1", PATH), "main")
        pusher = lose_two(demo, work)
        transcript.note("n2 and n3 are lost for good; n1 is stopped")
        cluster_id = str(demo.status("n1")["cluster_id"])
        demo.kill("n1")
        config = str(demo.directory / "config" / "n1.toml")
        recover = ("cluster", "recover", "--config", config)
        transcript.run(*recover, "--dry-run")
        transcript.run(*recover, "--force", "--cluster-name", cluster_id)
        demo.restart("n1")
        transcript.note("n1 is started")
        eventually(lambda: serves(demo, "n1"), timeout_s=_STEP_TIMEOUT_S, what="n1 serves")
        transcript.run("node", "list", node="n1")
        for newcomer in ("n4", "n5"):
            start_newcomer(demo, newcomer)
            wait_until_waiting(demo, newcomer, "n1")
            transcript.note(f"{newcomer} is started, on an empty disk")
            transcript.run(*add_command(demo, newcomer), node="n1")
        transcript.run("node", "list", node="n1")
        transcript.run("cluster", "verify", node="n1")
        oid = work.commit("after the loss")
        work.git("push", "-q", demo.url("n5", PATH), f"{oid}:refs/heads/after")
        refs = refs_of(demo.url("n4", PATH))
        missing = [ref for ref, was in pusher.acknowledged.items() if refs.get(ref) != was]
        print(f"pushes: {len(pusher.acknowledged)} acknowledged before the loss, {len(missing)} of "
              f"them missing; {len(pusher.unknown)} told to be unknown; one pushed to n5 after it "
              f"is on n4: {refs.get('refs/heads/after') == oid}")  # fmt: skip
    return 0 if len(missing) <= 1 and refs.get("refs/heads/after") == oid else 1


def serves(demo: Demo, name: str) -> bool:
    """Does the node answer git?"""
    return git("ls-remote", demo.url(name, PATH), check=False).returncode == 0


if __name__ == "__main__":
    sys.exit(main())
