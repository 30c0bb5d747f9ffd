"""JGit as Maven delivers it, which lacks Ed25519, uses SSH with a new cluster's default keys."""

import subprocess
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import ENVIRONMENT, WorkTree, git
from support.other_clients import installed
from support.ssh import keygen, needs_openssh, scanned_host_keys

pytestmark = [pytest.mark.system, needs_openssh]

PROGRAM = Path(__file__).with_name("jgit-library") / "CloneAndPush.java"


def test_both_ssh_modules_clone_and_push(tmp_path):
    jars = installed("jgit-library/.complete").parent
    (tmp_path / ".ssh").mkdir()
    key = keygen(tmp_path / "key", "-tecdsa", "-mPEM")  # with RSA, JSch would sign with SHA-1
    (tmp_path / ".ssh/config").write_text(f"Host *\n  IdentityFile {key}\n")
    with Demo(tmp_path / "demo", "--ssh-key", f"{key}.pub", nodes=1) as demo:
        work = WorkTree(tmp_path / "work")
        work.commit("first")
        work.git("push", demo.url("n1", "app"), "main")
        address = demo.status()["nodes"][0]["ssh"]
        host = "[{}]:{}".format(*address.split(":"))
        known = (f"{host} {kind} {one}\n" for kind, one in scanned_host_keys(address).items())
        (tmp_path / ".ssh/known_hosts").write_text("".join(known))
        java = ["java", "-XX:TieredStopAtLevel=1", f"-Duser.home={tmp_path}", "-cp", f"{jars}/*"]
        for module in ("apache", "jsch"):
            command = [*java, PROGRAM, module, f"ssh://git@{address}/app", tmp_path / module]
            commit = subprocess.check_output(
                command, env={**ENVIRONMENT, "HOME": str(tmp_path)}, text=True, timeout=120
            )
            assert git("ls-remote", demo.url("n1", "app"), "main").stdout[:40] == commit.strip()
