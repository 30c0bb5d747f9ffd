"""Gives empty machines the host names, addresses and DNS server of an ordinary network."""

import contextlib
import dataclasses
import shutil
import signal
import subprocess
from pathlib import Path

from support.empty_machines import NODES, shell
from support.waiting import eventually

_PREFIXES = {4: "10.99.0.", 6: "2001:db8::"}
_SUFFIXES = {4: "/24", 6: "/64 nodad"}


@dataclasses.dataclass(frozen=True)
class Network:
    """How the machines are set up. The defaults are those of Debian's installer."""

    hostname: str = "{0}"
    hosts_line: str = "127.0.1.1 {0}.example.com {0}"
    search: str = "."  # no domain
    versions: tuple[int, ...] = (4,)  # of IP
    drops_ipv6: bool = False


class Dns:
    """The zone example.com, which the laptop serves."""

    def __init__(self, site, network):
        self._site = site
        self._network = network
        self._numbers = {name: n for n, name in enumerate(site.machines.names, start=1)}
        self._shared = site.machines.root / "shared"

    @contextlib.contextmanager
    def serving(self):
        """Configures all machines, and runs the server."""
        for name in self._numbers:
            self._set_names(name)
            self._set_addresses(name)
        self._write_zone()

        shutil.copy(Path(__file__).with_name("name_server.py"), self._shared)
        command = "exec python3 name_server.py zone"
        arguments = shell(self._site.machines, "laptop", command, "/run/shared")
        with subprocess.Popen(**arguments) as self._server:
            try:
                eventually(lambda: self._site.laptop("ss -Hlun sport = 53"), what="DNS")
                yield self
            finally:
                self._server.kill()

    @contextlib.contextmanager
    def outage(self):
        """The server is silent. Only the laptop still knows the nodes' names."""
        self._site.laptop("grep -v ' git.example.com' /run/shared/zone >> /etc/hosts")
        self._server.send_signal(signal.SIGSTOP)
        yield
        self._server.send_signal(signal.SIGCONT)
        self._set_names("laptop")

    def move(self, name):
        """Gives a running machine other addresses under its old name."""
        self._numbers[name] += 100
        self._set_addresses(name)
        self._write_zone()

    def _ips(self, name):
        return {v: f"{_PREFIXES[v]}{self._numbers[name]}" for v in self._network.versions}

    def _set_names(self, name):
        network = self._network
        server = self._ips("laptop")[min(network.versions)]
        script = f"""
            hostname {network.hostname.format(name)}
            rm -f /etc/resolv.conf
            printf '%s\\n' 'nameserver {server}' 'search {network.search}' > /etc/resolv.conf
            printf '%s\\n' '127.0.0.1 localhost' '{network.hosts_line.format(name)}' > /etc/hosts
            sed -i 's/^hosts:.*/hosts: files dns/' /etc/nsswitch.conf
        """
        self._site.on(name, script)

    def _set_addresses(self, name):
        commands = ["ip address flush dev eth0 scope global"]
        for version, ip in self._ips(name).items():
            commands.append(f"ip address add {ip}{_SUFFIXES[version]} dev eth0")
        if 6 not in self._network.versions:
            commands.append("sysctl net.ipv6.conf.all.disable_ipv6=1")
        if self._network.drops_ipv6:  # no machine has this hardware address
            for ip in (self._ips(other)[6] for other in self._numbers if other != name):
                commands.append(f"ip neighbour replace {ip} lladdr 02:00:00:00:00:01 dev eth0")
        self._site.on(name, "\n".join(commands))

    def _write_zone(self):
        names = [*((name, name) for name in self._numbers), *(("git", name) for name in NODES)]
        lines = (
            f"{ip} {label}.example.com\n" for label, at in names for ip in self._ips(at).values()
        )
        (self._shared / "zone.new").write_text("".join(lines))
        (self._shared / "zone.new").replace(self._shared / "zone")
