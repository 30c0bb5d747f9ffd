"""One of several emulated machines on the laptop's bridge, and what a hypervisor can do to it.

Three guests on two cores are too slow for the timeouts between nodes. So qemu runs under
libfaketime, and all clocks of all guests run `SLOWER` times slower. With `-icount`, as in `Guest`,
the clock of a busy guest would fall behind the others.
"""

import json
import re
import shlex
import socket
import time
from pathlib import Path

from support.waiting import eventually

from hosts.disks import CHECKOUT, run
from hosts.guest import KERNEL, QEMU, SLOW_S
from hosts.laptop import ADDRESS, HOSTS, MAC, NUMBERS, RESOLV_CONF, TAP

SLOWER = 6

_FAKETIME = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
_EPOCH = time.time()


def slowed_time():
    """Returns what a guest's clock shows if it is right."""
    return _EPOCH + (time.time() - _EPOCH) / SLOWER


def prepare(disk):
    """Makes a `Disk` the common base of all machines."""
    disk.run("rm /etc/hostname /etc/systemd/network/eth0.network /var/lib/dbus/machine-id")
    disk.write("etc/machine-id", "")  # each makes its own
    disk.write("etc/hosts", HOSTS)
    disk.write("etc/resolv.conf", RESOLV_CONF)
    for number in NUMBERS:
        match = f"[Match]\nMACAddress={MAC.format(number)}\n"
        network = f"[Network]\nAddress={ADDRESS.format(number)}/24\nLinkLocalAddressing=no\n"
        disk.write(f"etc/systemd/network/git{number}.network", match + network)


def _slowed_tsc_khz():
    """Returns how often this host's time stamp counter ticks in a guest's millisecond."""
    bogomips = re.search(r"bogomips\s*: (\S+)", Path("/proc/cpuinfo").read_text())[1]
    return round(float(bogomips) / 2 * 1000 * SLOWER)  # "cpu MHz" would change with the load


class Machine:
    """A guest with its own kernel and clock, and its own overlay on the finished `Disk`."""

    def __init__(self, laptop, number):
        self.name, self.host = f"git{number}", f"git{number}.example.com"
        self.address, self.tap = ADDRESS.format(number), TAP.format(number)
        self._laptop, self._folder, self._mac = laptop, laptop.folder, MAC.format(number)
        self._qemu = None

    def __repr__(self):
        return self.name

    def __enter__(self):
        overlay = self._folder / f"{self}.qcow2"  # only this format holds snapshots
        run("qemu-img", "create", "-fqcow2", "-Fraw", "-b", self._folder / "disk", overlay)
        return self

    def __exit__(self, *_):
        if self._qemu:
            self.cut_power()

    def boot(self, clock_ahead_s=0):
        """Turns the machine on, and returns when its services have started."""
        self._start_qemu(clock_ahead_s)
        eventually(
            lambda: self._qemu.poll() is not None or self.run("echo up"),
            timeout_s=SLOW_S,
            what=f"the boot (see {self._folder}/{self}.console)",
        )
        assert self._qemu.returncode is None, "qemu has ended"
        self.run("systemctl is-system-running --wait")

    def cut_power(self):
        """Loses the guest's page cache, and the new blocks of the overlay that were not synced."""
        self._qemu.kill()
        self._qemu.wait()

    def pause(self):
        self._monitor("stop")

    def resume(self):
        self._monitor("cont")

    def save(self):
        """Takes a snapshot of the disk and the memory."""
        self._monitor("savevm saved")

    def revert(self):
        """Returns to the snapshot, and stays paused.

        Within one qemu, `loadvm` does not set the guest's monotonic clock back. A leader would see
        that time has passed, and resign.
        """
        self.cut_power()
        self._start_qemu(0, "-loadvm", "saved", "-S")
        eventually(lambda: self._monitor("stop") is None, what=f"the snapshot of {self}")

    def run(self, script):
        """Runs a script as root in the checkout, and returns all that it printed."""
        remote = f"set -e; cd {CHECKOUT}; umask 077\n{script}"
        return self._laptop.run(f"ssh root@{self.host} {shlex.quote(remote)}")

    def set_clock(self):
        """Does what NTP would do after a pause."""
        self.run(f"date --set @{slowed_time():.3f}")

    def _start_qemu(self, clock_ahead_s, *options):
        clock = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(slowed_time() + clock_ahead_s))
        # On a busy host the kernel fails to calibrate the counter, and takes a costly clock.
        timers = f"tsc=reliable tsc_early_khz={_slowed_tsc_khz()} no_timer_check"
        self._qemu = self._laptop.start(
            [
                f"LD_PRELOAD={_FAKETIME}", f"FAKETIME=+0 x{1 / SLOWER:.6f}",
                *QEMU, "-m", "1536", "-serial", f"file:{self}.console", "-rtc", f"base={clock}",
                "-append", f"{KERNEL} {timers} systemd.hostname={self}",
                "-drive", f"file={self}.qcow2,if=virtio,cache=unsafe",
                "-netdev", f"tap,id=lan,ifname={self.tap},script=no,downscript=no",
                "-device", f"virtio-net-pci,netdev=lan,mac={self._mac},romfile=",
                "-qmp", f"unix:{self}.qmp,server=on,wait=off", *options,
            ],
            self._folder,
            start_new_session=True,  # a busy host shares its CPU among sessions
        )  # fmt: skip

    def _monitor(self, command):
        """Gives qemu a command, and returns when that is done."""
        calls = (
            {"execute": "qmp_capabilities"},
            {"execute": "human-monitor-command", "arguments": {"command-line": command}},
        )
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(f"{self._folder}/{self}.qmp")
            with connection.makefile("rw") as stream:
                for call in calls:
                    print(json.dumps(call), file=stream, flush=True)
                    messages = map(json.loads, stream)  # also a greeting, and events
                    answer = next(one for one in messages if one.keys() & {"return", "error"})
        assert answer.get("return") == "", f"{self}: {command}: {answer}"
