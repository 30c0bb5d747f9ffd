"""Builds the guest's disk, and the image, from the checkout and from what `make guest` got.

pip runs here, in a chroot without a network, because it takes many minutes under emulation.
"""

import os
import re
import shutil
import subprocess

import pytest
from support.git import git
from support.suites import ROOT

CACHE = ROOT / "build/hosts"
CHECKOUT = "/src"  # in the guest
needs_guest = pytest.mark.skipif(
    os.geteuid() != 0 or not (CACHE / "guest.done").exists(), reason="needs root and `make guest`"
)

_ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "LC_ALL": "C.UTF-8"}
PIP_CONF = "[global]\nno-index = true\nfind-links = /mnt/wheels\n"
_FILES = {
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n",
    # There is no gateway, and the only name server is the guest itself, which runs none.
    "etc/systemd/network/eth0.network": "[Match]\nName=eth0\n[Network]\nAddress=10.0.2.15/24\n",
    "etc/resolv.conf": "nameserver 10.0.2.15\n",
    # Data without fsync may wait ten minutes for the disk, so a power cut loses more.
    "etc/fstab": "/dev/vda / ext4 commit=600 0 0\n",
    "etc/sysctl.d/late.conf": "vm.dirty_expire_centisecs = 60000\n",
    "etc/ssh/sshd_config.d/quick.conf": "UsePAM no\n",
    "etc/pip.conf": PIP_CONF,
}


def run(*argv):
    """Runs a program of this machine, and returns its output."""
    done = subprocess.run(
        argv, env=_ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, text=True, umask=0o22
    )
    assert done.returncode == 0, f"{argv}\n{done.stdout}{done.stderr}"
    return done.stdout


def copy_checkout(target):
    """Copies the files of the work tree that git does not ignore."""
    files = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT)
    for name in files.stdout.split("\0")[:-1]:
        if os.path.lexists(ROOT / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name, follow_symlinks=False)


class Disk:
    """The files of a guest before its first boot: Debian, an SSH key and the checkout."""

    def __init__(self, folder):
        self.folder, self.root = folder, folder / "root"
        self.checkout = self.root / CHECKOUT[1:]
        self.root.mkdir()
        run("tar", "--numeric-owner", "-C", self.root, "-xf", CACHE / "guest.tar")
        run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", folder / "key")
        self.write("root/.ssh/authorized_keys", (folder / "key.pub").read_text())
        for name, text in _FILES.items():
            self.write(name, text)
        copy_checkout(self.checkout)
        shutil.copytree(CACHE / "wheels", self.root / "mnt/wheels")
        self.run("""
            systemctl enable systemd-networkd
            systemctl disable docker containerd  # docker.socket starts them on demand
            systemctl mask timers.target getty.target ldconfig e2scrub_reap
        """)

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def run(self, script):
        """Runs a script as the guest's root, in the checkout."""
        return run("unshare", "--net", "--root", self.root, "--wd", CHECKOUT, "bash", "-ec", script)

    def add_image(self, name):
        """Builds deploy/Dockerfile on the stand-in base, and saves the image for `docker load`."""
        store, settings = self.folder / "buildah", self.folder / "pip.conf"
        settings.write_text(PIP_CONF)
        buildah = (
            "unshare", "--net", "--mount", "buildah", "--storage-driver=vfs",
            f"--root={store}/root", f"--runroot={store}/run",
        )  # fmt: skip
        dockerfile = self.checkout / "deploy/Dockerfile"
        (base,) = set(re.findall(r"(?m)^FROM (\S+)", dockerfile.read_text()))
        run(*buildah, "from", "--name=base", "scratch")
        run(*buildah, "add", "base", CACHE / "base.tar", "/")
        run(*buildah, "commit", "--rm", "--format=docker", "base", f"docker.io/library/{base}")
        run(
            *buildah, "build", "--isolation=chroot", "--pull-never", "--format=docker",
            f"--volume={CACHE}/wheels:/mnt/wheels:ro", f"--volume={settings}:/etc/pip.conf:ro",
            f"--file={dockerfile}", f"--ignorefile={dockerfile}.dockerignore", "--tag=quorepo",
            self.checkout,
        )  # fmt: skip
        run(*buildah, "push", "quorepo", f"docker-archive:{self.root / name}:quorepo:latest")
        shutil.rmtree(store)

    def finish(self):
        """Turns the files into what qemu boots."""
        for name in ("vmlinuz", "initrd.img"):
            shutil.copy(self.root / name, self.folder)
        run("mke2fs", "-t", "ext4", "-d", self.root, self.folder / "disk", "16G")
        shutil.rmtree(self.root)
