"""A node remembers an error of its disk, so that anything may restart the node."""

import fcntl
import os
import signal
import ssl
import struct
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from support.demo import free_base_port, kill_node
from support.nodes.small_disks import can_mount_ext4, namespace
from support.waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.system

QUOREPO = [sys.executable, "-m", "quorepo"]
_EXT4_IOC_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)


class Node:
    """The only node of a cluster, with TLS. `inside` begins each of its commands."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_base_port(1)
        self.config, self.data = folder / "node" / "quorepo.toml", folder / "disk"
        self.inside: Sequence[str] = ()
        self.process: subprocess.Popen[bytes] | None = None
        init = ["init", str(self.config.parent), "--bootstrap", "--advertise", "localhost"]
        subprocess.run([*QUOREPO, *init], check=True, capture_output=True)
        self.environment = {**os.environ, "QUOREPO_NODE__DATA_DIR": str(self.data)} | {
            f"QUOREPO_LISTEN__{name}": f"127.0.0.1:{self.port + offset}"
            for offset, name in enumerate(("HTTP", "GRPC", "METRICS", "PEER", "RAFT"))
        }

    def start(self, **environment: str) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*self.inside, *QUOREPO, "serve", "--config", str(self.config)],
                stdout=log, stderr=log, env=self.environment | environment,
            )  # fmt: skip
        return self.process

    def said(self) -> str:
        return (self.folder / "log").read_text()

    def run(self, *words: str) -> tuple[int, str]:
        done = subprocess.run(
            [*self.inside, *QUOREPO, *words, "--config", str(self.config)], env=self.environment,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        return done.returncode, done.stdout + done.stderr

    def probe(self, path: str) -> int:
        """As a kubelet does, which verifies no certificate; 0 without an answer."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            with opener.open(f"https://127.0.0.1:{self.port}{path}", timeout=5) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        except OSError:
            return 0

    def start_and_serve(self) -> subprocess.Popen[bytes]:
        process = self.start()
        eventually(lambda: self.probe("/readyz") == 200, what="the node serves")
        return process


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    if node.process is not None and node.process.poll() is None:
        kill_node(node.process.pid)
        node.process.wait()


def test_disk_error_marker_blocks_node_start_until_it_is_cleared(
    node: Node, tmp_path: Path
) -> None:
    first = node.start_and_serve()
    first.terminate()
    assert first.wait(PATIENCE_S) == 0
    assert node.start(QUOREPO_FAILPOINTS="journal.sync.before_fsync=error").wait(PATIENCE_S) == 74
    command = f"quorepo node clear-disk-error --config {node.config}"
    assert node.said().endswith(f"{command}\n")

    code, said = node.run("serve")
    assert (code, said.count("\n")) == (74, 1), "no process was started"
    assert " failed at 20" in said
    assert "journal.sync.before_fsync (EIO)" in said
    assert said.endswith(f"{command}\n")

    code, said = node.run("cluster", "recover", "--dry-run")
    assert (code, command in said) == (5, True), said
    code, said = node.run("node", "export", str(tmp_path / "export"))
    assert (code, "warning: the disk of" in said) == (0, True), said
    assert node.run("node", "clear-disk-error")[0] == 5, "nobody said yes"
    assert (node.data / "disk-error").exists()
    assert node.run("node", "clear-disk-error", "--yes")[0] == 0
    node.start_and_serve()


def test_hitting_the_file_size_limit_writes_no_disk_error_marker(node: Node) -> None:
    node.inside = ["prlimit", "--fsize=16384"]  # SQLite calls EFBIG an I/O error
    # Under the limit, Python would leave torn .pyc files.
    assert node.start(PYTHONDONTWRITEBYTECODE="1").wait(PATIENCE_S) == 74
    assert "SQLITE_IOERR" in node.said()
    assert not (node.data / "disk-error").exists()
    node.inside = []
    node.start_and_serve()


@pytest.mark.skipif(not can_mount_ext4(), reason="no ext4 image can be mounted here")
@pytest.mark.parametrize("end", ["mounted anew", pytest.param("SIGTERM", marks=pytest.mark.slow)])
def test_node_that_cannot_write_the_disk_error_marker_stays_up_and_serves_nothing(
    node: Node, tmp_path: Path, end: str
) -> None:
    image = tmp_path / "image"
    node.data.mkdir()
    script = 'truncate -s 4G "$1"; mkfs.ext4 -q "$1"; mount -o loop "$1" "$2"; echo; read -r _'
    with subprocess.Popen(
        [*namespace(), "sh", "-ec", script, "sh", str(image), str(node.data)],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    ) as machine:  # fmt: skip
        assert machine.stdout is not None
        assert machine.stdout.readline() == b"\n"
        node.inside = ["nsenter", "--target", str(machine.pid), "--mount"]
        process = node.start_and_serve()
        disk = os.open(f"/proc/{machine.pid}/root{node.data}", os.O_RDONLY)
        assert os.fstat(disk).st_dev != node.data.stat().st_dev, "this is the image"
        fcntl.ioctl(disk, _EXT4_IOC_SHUTDOWN, _WITHOUT_FLUSH)  # each write gets EIO from now on
        os.close(disk)
        token = (node.config.parent / "secrets" / "admin-token").read_text().strip()
        subprocess.run(
            [*QUOREPO, "repo", "create", "app", "--timeout", "2s"],
            capture_output=True, check=False,
            env=os.environ | {
                "QUOREPO_TOKEN": token, "QUOREPO_ENDPOINT": f"127.0.0.1:{node.port + 1}",
                "QUOREPO_CA_FILE": str(node.config.parent / "tls" / "ca.pem"),
            },
        )  # fmt: skip

        eventually(lambda: "stays up and serves nothing" in node.said(), what="it gives up")
        eventually(lambda: node.probe("/healthz") == 200, what="it is alive")
        assert node.probe("/readyz") == node.probe("/app/info/refs") == 503
        assert not Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()

        if end == "SIGTERM":
            process.send_signal(signal.SIGTERM)
            assert process.wait(PATIENCE_S) == 74
            assert "the note is not durable" in node.said()
            return
        subprocess.run([*node.inside, "umount", "--lazy", str(node.data)], check=True)
        eventually(lambda: "No such file" in node.said(), what="it tries the bare mount point")
        assert not list(node.data.iterdir())
        subprocess.run([*node.inside, "mount", "-o", "loop", image, node.data], check=True)
        assert process.wait(PATIENCE_S) == 74
        code, said = node.run("serve")
        assert (code, "was not started: the disk of" in said) == (74, True), said
