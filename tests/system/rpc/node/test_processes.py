"""The processes of a node: one is killed and the other goes on; a second node on the same data
directory changes nothing and says what to do."""

import os
import re
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.demo import Demo, free_base_port
from support.git import WorkTree, refs_of
from support.waiting import eventually

import quorepo
from quorepo.rpc.client.errors import ApiError
from quorepo.storage.errors import FatalError

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]

MAIN = b"refs/heads/main"


@pytest.mark.parametrize("name", ["core", "edge"])
def test_node_serves_new_writes_after_one_of_its_processes_is_killed(
    reused_cluster: Demo, work: WorkTree, path: str, name: str
) -> None:
    """The edge is told by the core that something changed: by the one that is there now."""
    demo = reused_cluster

    def write(text: str) -> str:
        oid = work.commit(text)
        work.git("push", "--quiet", demo.url("n1", path), "main")
        return oid

    with quorepo.Client(demo.nodes["n3"].grpc, token=demo.token) as client:

        def shown(consistency: str) -> str:
            try:
                return client.refs.get(path, MAIN, consistency=consistency).oid
            except ApiError:
                return ""

        oid = write("first")
        eventually(lambda: shown("local") == oid, what="the first commit on n3")
        killed = demo.child_pid("n3", name)
        os.kill(killed, signal.SIGKILL)
        oid = write("second")
        eventually(lambda: demo.child_pid("n3", name) not in (0, killed), what=f"another {name}")
        eventually(lambda: shown("local") == oid, timeout_s=60, what="the second commit on n3")
        for number in range(5):
            oid = write(f"commit {number}")
            assert shown("linearizable") == oid


def test_workers_fork_from_a_template_process_that_has_no_secrets_and_is_restarted(
    reused_cluster: Demo, work: WorkTree, path: str
) -> None:
    demo = reused_cluster
    demo.kill("n3")
    soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))  # or the node would inherit a 0
    try:
        demo.restart("n3", AWS_SECRET_ACCESS_KEY="hunter2")
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))
    demo.wait_until_whole()

    def template() -> int:
        return demo.child_pid("n3", "template")

    def push_from_a_forked_worker() -> bool:
        for pid in (old := demo.worker_pids("n3")):
            os.kill(pid, signal.SIGKILL)
        eventually(lambda: not any(Path(f"/proc/{pid}").exists() for pid in old))
        work.commit("more")
        work.git("push", "--quiet", demo.url("n3", path), "main")
        return bool(Path(f"/proc/{template()}/task/{template()}/children").read_text())

    assert not demo.worker_pids("n3")  # a node that has had no job keeps none
    assert b"hunter2" not in Path(f"/proc/{template()}/environ").read_bytes()
    eventually(push_from_a_forked_worker)  # on a busy machine, the template may answer too late
    workers = demo.worker_pids("n3")
    assert {resource.prlimit(pid, resource.RLIMIT_CORE)[0] for pid in workers} == {0}
    filters = [Path(f"/proc/{pid}/coredump_filter").read_text() for pid in workers]
    assert {int(mask, 16) for mask in filters} == {0}  # a core dump would hold no user's data

    os.kill(killed := template(), signal.SIGKILL)
    eventually(lambda: template() not in (0, killed), what="another template")
    eventually(push_from_a_forked_worker)


def test_second_node_on_a_data_directory_is_refused_and_the_first_keeps_running(
    cluster: Demo, work: WorkTree, tmp_path: Path
) -> None:
    oid = work.commit("first")
    work.git("push", "--quiet", cluster.url("n1", "one/process"), "main")
    # The same node by another configuration: other ports, another pid file, the same disk.
    config = (cluster.directory / "config" / "n1.toml").read_text()
    fresh = iter(range(free_base_port(1), 1 << 16))
    listen = re.sub(
        r'^(http|grpc|metrics|ssh) = "127.0.0.1:\d+"',
        lambda found: f'{found[1]} = "127.0.0.1:{next(fresh)}"', config, flags=re.M,
    )  # fmt: skip
    listen = re.sub(
        r"^pid_file = .*$", f'pid_file = "{tmp_path / "second.pid"}"', listen, flags=re.M
    )
    second = tmp_path / "second.toml"
    second.write_text(listen)
    second.chmod(0o600)

    done = subprocess.run(
        [sys.executable, "-m", "quorepo", "serve", "--config", str(second)],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == FatalError.EXIT_CONFIG
    assert "nothing was changed; stop the node that runs on this data directory first" in (
        done.stdout + done.stderr
    )
    work.commit("second")
    work.git("push", "--quiet", cluster.url("n1", "one/process"), "main")
    assert refs_of(cluster.url("n2", "one/process"))["refs/heads/main"] == work.head() != oid
