"""A Kubernetes cluster in namespaces of its own: the real control plane, and the stand-in of
`node/` for its machines. Nothing in it can reach another network. Needs root."""

import compileall
import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import node_logs
from support.git import ENVIRONMENT
from support.nodes.machines import can_make_machines

from kubernetes.control_plane import ROOT, ControlPlane, need_programs
from kubernetes.node import image, network

_CONTROLLERS = (
    "statefulset", "job", "cronjob", "ttl-after-finished", "endpointslice", "disruption",
    "garbagecollector", "namespace", "serviceaccount", "root-ca-cert-publisher", "pvc-protection",
)  # fmt: skip
_WITH_DNS = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'


@contextlib.contextmanager
def running_cluster(folder: Path) -> Iterator[ControlPlane]:
    """The commands of the result run beside the pods: they resolve the cluster's names, and reach
    its Services and pods."""
    need_programs()
    if not can_make_machines():
        pytest.skip("needs root and network namespaces")
    for source in image.SOURCE:  # as pip does for the image; a pod cannot write there
        compileall.compile_dir(source, quiet=1)
    (folder / "resolv.conf").write_text(network.resolv_conf("default"))
    with _told_on_failure(folder), _started_node(folder) as node:
        assert node.stdout.readline(), "the stand-in did not start"
        inside = f"/proc/{node.pid}/ns"
        enter = [
            "nsenter", f"--net={inside}/net", f"--pid={inside}/pid_for_children",
            "unshare", "--mount-proc", "sh", "-c", _WITH_DNS, str(folder / "resolv.conf"),
        ]  # fmt: skip
        with ControlPlane(folder / "control-plane", _CONTROLLERS, enter) as plane:
            path = f"{Path(sys.executable).parent}:{plane.environment['PATH']}"
            plane.environment = {**ENVIRONMENT, **plane.environment, "PATH": path}
            del plane.environment["GIT_CONFIG_GLOBAL"]  # the operator has a home
            api = {"port": plane.port, "token": plane.token, "certificate": str(plane.certificate)}
            print(json.dumps(api), file=node.stdin, flush=True)
            try:
                yield plane
            finally:
                node.stdin.close()
                node.wait()
        assert node.returncode == 0, "the stand-in failed"


def _started_node(folder: Path) -> subprocess.Popen[str]:
    node_logs.watch(folder, "pods/*/*.log")
    namespaces = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with (folder / "node.log").open("ab") as log:
        return subprocess.Popen(
            [*namespaces, sys.executable, "-m", "kubernetes.node", folder], cwd=ROOT / "tests",
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}, start_new_session=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
        )  # fmt: skip


@contextlib.contextmanager
def _told_on_failure(folder: Path) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        logs = sorted(folder.glob("pods/*/*.log"), key=lambda log: log.stat().st_mtime)
        for log in (*logs[-8:], folder / "node.log"):
            text = log.read_text(errors="replace")[-3000:]
            error.add_note(f"--- {log.relative_to(folder)}\n{text}")
        raise
