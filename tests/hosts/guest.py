"""A machine under qemu's software emulation. It can open no connection to the outside."""

import subprocess

from support.edge import free_ports
from support.waiting import eventually

SLOW_S = 300  # more than any step takes under emulation
QEMU = (
    "qemu-system-x86_64", "-accel", "tcg,tb-size=1024", "-cpu", "Nehalem", "-nodefaults",
    "-display", "none", "-device", "virtio-rng-pci", "-kernel", "vmlinuz", "-initrd", "initrd.img",
)  # fmt: skip
KERNEL = "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps net.ifnames=0"
SSH = (
    "ssh", "-F", "none", "-oBatchMode=yes", "-oIdentityAgent=none", "-oLogLevel=error",
    "-oStrictHostKeyChecking=accept-new", "-oKexAlgorithms=curve25519-sha256",
)  # fmt: skip


class Guest:
    """Boots the finished `Disk` in `folder`. `ports` maps its ports to those on our loopback."""

    def __init__(self, folder):
        self.folder = folder
        self.ports = dict(zip((22, 7420, 7421), free_ports(3), strict=True))
        self._qemu = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self._qemu:
            self.cut_power()

    def boot(self):
        forwards = ",".join(f"hostfwd=tcp:127.0.0.1:{to}-:{of}" for of, to in self.ports.items())
        self._qemu = subprocess.Popen(
            [
                *QEMU, "-m", "4096", "-serial", "file:console", "-append", KERNEL,
                # The guest's clock follows its instructions, so the node's own timeouts hold
                # however slow this machine is.
                "-icount", "shift=0,sleep=on",
                "-drive", "file=disk,format=raw,if=virtio,cache=unsafe",
                "-nic", f"user,model=virtio-net-pci,restrict=on,ipv6=off,{forwards}",
            ],
            cwd=self.folder, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        eventually(
            lambda: self._qemu.poll() is not None or self.run("echo up"),
            timeout_s=SLOW_S,
            what=f"the boot (see {self.folder}/console)",
        )
        assert self._qemu.returncode is None, "qemu has ended"

    def cut_power(self):
        """Loses the guest's page cache. What its kernel has sent to the disk stays."""
        self._qemu.kill()
        self._qemu.wait()

    def run(self, script):
        """Runs a script as root, and returns its output. Any command that fails is an error."""
        done = subprocess.run(
            [
                *SSH, "-i", "key", "-oUserKnownHostsFile=known_hosts", "-oConnectTimeout=20",
                "-p", str(self.ports[22]), "root@127.0.0.1", f"set -e\n{script}",
            ],
            cwd=self.folder, stdin=subprocess.DEVNULL, capture_output=True, text=True,
        )  # fmt: skip
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()
