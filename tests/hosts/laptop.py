"""The deployment guide's laptop: a network namespace with a bridge, and a tap for each guest.

The namespace has no other link, and its own /etc/hosts. It ends with this process.
"""

import contextlib
import ctypes
import shlex
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.waiting import PATIENCE_S

from hosts.guest import SSH

NUMBERS = (1, 2, 3)
ADDRESS, MAC, TAP = "10.77.0.1{}", "52:54:00:00:00:1{}", "tap{}"  # of the guest with a number
HOSTS = "127.0.0.1 localhost\n" + "".join(
    f"{ADDRESS.format(number)} {names}\n"
    for number in NUMBERS
    for names in (f"git{number}.example.com git{number}", "git.example.com")
)
RESOLV_CONF = "nameserver 127.0.0.1\n"  # none runs there

_CLONE_NEWNET = 0x40000000
_NETWORK = """
    mount --bind hosts /etc/hosts
    mount --bind resolv.conf /etc/resolv.conf
    ip link set lo up
    ip link add lan address 52:54:00:00:00:01 up type bridge
    ip address add 10.77.0.1/24 dev lan
"""
# With the fixed neighbour, packets for a paused guest wait in its queue, and not for ARP.
_LINK = f"""
    ip tuntap add {TAP} mode tap
    ip link set {TAP} master lan up
    ip neighbour add {ADDRESS} lladdr {MAC} dev lan nud permanent
"""


class Laptop:
    """Runs commands in the namespace. `folder` has the SSH key of the guests' `Disk`."""

    def __init__(self, folder):
        self.folder, self.home = folder, folder / "laptop"
        self._environment = {
            "HOME": str(self.home),
            "PATH": f"{self.home}/bin:{Path(sys.executable).parent}:/usr/sbin:/usr/bin",
            "LC_ALL": "C.UTF-8",
            "GIT_TERMINAL_PROMPT": "0",
        }

    def __repr__(self):
        return "laptop"

    def __enter__(self):
        ssh = [
            *SSH, "-i", f"{self.folder}/key", f"-oUserKnownHostsFile={self.home}/known_hosts",
            "-oConnectTimeout=120",
        ]  # fmt: skip
        (self.home / "bin").mkdir(parents=True)
        (self.home / "bin/ssh").write_text(f'#!/bin/sh\nexec /usr/bin/{shlex.join(ssh)} "$@"\n')
        (self.home / "bin/ssh").chmod(0o755)
        (self.home / ".gitconfig").write_text("[user]\nname = Ada\nemail = ada@example.com\n")
        (self.folder / "hosts").write_text(HOSTS)
        (self.folder / "resolv.conf").write_text(RESOLV_CONF)

        links = "".join(_LINK.replace("{}", str(number)) for number in NUMBERS)
        self._keeper = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-ec", f"{_NETWORK}{links}echo ready; exec cat"],
            cwd=self.folder, env=self._environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        assert self._keeper.stdout.readline() == b"ready\n"
        return self

    def __exit__(self, *_):
        self._keeper.communicate()

    def start(self, argv, folder=None, **options):
        """Starts a program in the namespace. `options` are those of `Popen`."""
        enter = ["nsenter", f"--target={self._keeper.pid}", "--net", "--mount"]
        argv = [*enter, "env", f"--chdir={folder or self.home}", *argv]
        return subprocess.Popen(argv, env=self._environment, stdin=subprocess.DEVNULL, **options)

    def run(self, script):
        """Runs a script, and returns all that it printed. Any command that fails is an error."""
        argv = ["timeout", str(4 * PATIENCE_S), "bash", "-ec", script]
        shell = self.start(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        printed, _ = shell.communicate()
        assert shell.returncode == 0, f"{script}\nexit code {shell.returncode}\n{printed}"
        return printed

    def socket(self):
        """Returns a new TCP socket of the namespace."""

        def make():
            with open(f"/proc/{self._keeper.pid}/ns/net", "rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), _CLONE_NEWNET) == 0
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:  # only that thread enters the namespace
            return thread.submit(make).result()

    @contextlib.contextmanager
    def isolating(self, tap):
        """Drops the packets between one guest and the others. The laptop still reaches all."""
        rules = f"type filter hook forward priority 0; iifname {tap} drop; oifname {tap} drop;"
        self.run(f"nft 'add table bridge cut; add chain bridge cut links {{ {rules} }}'")
        try:
            yield
        finally:
            self.run("nft delete table bridge cut")
