"""JGit as Maven delivers it, which lacks Ed25519, uses SSH with a new cluster's default keys."""

import itertools
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from support.demo import Demo
from support.git import ENVIRONMENT, WorkTree, git
from support.other_clients import installed
from support.ssh import keygen, needs_openssh, scanned_host_keys

pytestmark = [pytest.mark.system, needs_openssh]

PROGRAM = Path(__file__).with_name("jgit-library") / "CloneAndPush.java"


def key_for_jsch(folder):
    """Makes an ECDSA key, since JSch signs with SHA-1 for RSA.

    JSch 0.1.55 erases a key at its first use if the key's highest bit is set.
    """
    keys = (keygen(folder / f"key{n}", "-tecdsa", "-mPEM") for n in itertools.count())
    numbers = (
        (key, load_pem_private_key(key.read_bytes(), None).private_numbers()) for key in keys
    )
    return next(key for key, one in numbers if one.private_value.bit_length() == 255)


def test_jgit_clones_and_pushes_over_ssh_with_apache_sshd_and_with_jsch(tmp_path):
    jars = installed("jgit-library/.complete").parent
    (tmp_path / ".ssh").mkdir()
    key = key_for_jsch(tmp_path)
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
