"""Addresses of pods, the names of Kubernetes' DNS, and Services."""

import asyncio
import contextlib
import ipaddress
import itertools
import random
import socket
import struct
import subprocess

GATEWAY = "10.244.0.1"  # also the DNS server, and the address of every machine
SERVICE_RANGE = "10.96.0.0/16"
DOMAIN = "cluster.local"
# A change of a Service's endpoints takes this long to reach kube-proxy and the DNS server.
LAG_S = 1.0


def resolv_conf(namespace):
    search = f"{namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}"
    return f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n"


def cable_of(address):
    """The name of the link between the bridge and a pod."""
    return f"v{address}"


def _ip(*commands, inside=()):
    subprocess.run(["ip", *inside, "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Bridge:
    """Gives each pod a network namespace with an address that no pod had before."""

    def __init__(self):
        self._free = (str(ipaddress.ip_address(GATEWAY) + n) for n in itertools.count(1))
        _ip(
            "link set lo up", f"route add local {SERVICE_RANGE} dev lo",
            # Without an address of its own a bridge takes that of a port, and ports come and go.
            "link add br0 address 02:00:00:00:00:01 type bridge",
            f"addr add {GATEWAY}/16 dev br0", "link set br0 up",
        )  # fmt: skip

    @contextlib.contextmanager
    def plugged_in(self):
        """Yields the address, which is also the name of the namespace."""
        address = next(self._free)
        cable = cable_of(address)
        _ip(
            f"netns add {address}", f"link add {cable} type veth peer name eth0 netns {address}",
            f"link set {cable} master br0 up",
        )  # fmt: skip
        _ip(
            "link set lo up", f"addr add {address}/16 dev eth0", "link set eth0 up",
            f"route add default via {GATEWAY}", inside=("-netns", address),
        )  # fmt: skip
        yield address
        _ip(f"link del {cable}", f"netns del {address}")


class Services(asyncio.DatagramProtocol):
    """Answers DNS queries, and forwards each new connection to one of the ready endpoints."""

    def __init__(self, api, api_port, spawn):
        self._spawn = spawn  # keeps a task, which asyncio does not
        self._api = api
        self._api_port = api_port
        self._services = {}  # by (namespace, name)
        self._slices = {}  # by uid

    async def follow_services(self):
        listeners = {}
        async for service, gone in self._api.watch("/api/v1/services"):
            key = service["metadata"]["namespace"], service["metadata"]["name"]
            self._services.pop(key, None)
            if not gone:
                self._services[key] = service["spec"]
            wanted = {
                (key, spec["clusterIP"], port["port"], port.get("name", ""))
                for key, spec in self._services.items() if spec["clusterIP"] != "None"
                for port in spec["ports"]
            }  # fmt: skip
            for door in listeners.keys() - wanted:
                listeners.pop(door).close()
            for door in wanted - listeners.keys():
                listeners[door] = await self._listen(*door)

    async def follow_endpoints(self):
        loop = asyncio.get_running_loop()
        async for part, gone in self._api.watch("/apis/discovery.k8s.io/v1/endpointslices"):
            change = {part["metadata"]["uid"]: None if gone else part}
            loop.call_later(LAG_S, self._slices.update, change)

    def _ready(self, key):
        """Yields (endpoint, ports). The controller has honoured publishNotReadyAddresses."""
        for part in filter(None, self._slices.values()):
            about = part["metadata"]
            if (about["namespace"], about["labels"]["kubernetes.io/service-name"]) == key:
                ports = {port["name"]: port["port"] for port in part["ports"] or ()}
                yield from ((e, ports) for e in part["endpoints"] or () if e["conditions"]["ready"])

    def links(self, namespace):
        """The variables that tell a container of the Services in a namespace."""
        variables = {}
        for (where, name), spec in self._services.items():
            if where == namespace and (address := spec["clusterIP"]) != "None":
                prefix, first = _variable(name), spec["ports"][0]["port"]
                variables[f"{prefix}_SERVICE_HOST"] = address
                variables[f"{prefix}_SERVICE_PORT"] = str(first)
                variables[f"{prefix}_PORT"] = f"tcp://{address}:{first}"
                for port in spec["ports"]:
                    number = str(port["port"])
                    if "name" in port:
                        variables[f"{prefix}_SERVICE_PORT_{_variable(port['name'])}"] = number
                    parts = {"": f"tcp://{address}:{number}", "_PROTO": "tcp"}
                    for end, value in {**parts, "_PORT": number, "_ADDR": address}.items():
                        variables[f"{prefix}_PORT_{number}_TCP{end}"] = value
        return variables

    async def _listen(self, key, address, port, port_name):
        async def forward(reader, writer):
            targets = [(e["addresses"][0], ports[port_name]) for e, ports in self._ready(key)]
            if key == ("default", "kubernetes"):
                targets = [("127.0.0.1", self._api_port)]
            with contextlib.closing(writer), contextlib.suppress(OSError):
                if targets:  # one try, as with kube-proxy: the client sees every failure
                    answers, onward = await asyncio.open_connection(*random.choice(targets))
                    with contextlib.closing(onward):
                        await asyncio.gather(_copy(reader, onward), _copy(answers, writer))

        return await asyncio.start_server(lambda *ends: self._spawn(forward(*ends)), address, port)

    def _addresses(self, name):
        *host, service, namespace = ["", *name.removesuffix(f".svc.{DOMAIN}").split(".")]
        spec = self._services.get((namespace, service))
        if spec is None or not name.endswith(f".svc.{DOMAIN}"):
            return []
        if spec["clusterIP"] != "None":
            return [] if host[1:] else [spec["clusterIP"]]
        ready = [endpoint for endpoint, _ in self._ready((namespace, service))]
        return [e["addresses"][0] for e in ready if host[1:] in ([], [e.get("hostname")])]

    def connection_made(self, transport):
        self._transport = transport

    def datagram_received(self, query, sender):
        """RFC 1035, section 4.1, for one question. Only records of type A exist."""
        labels, end = [], 12
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        addresses = self._addresses(".".join(labels))
        flags = 0x8580 if addresses else 0x8583  # no such name
        if query[end + 1 : end + 3] != b"\0\1":
            addresses = []
        head = query[:2] + struct.pack("!5H", flags, 1, len(addresses), 0, 0)
        records = [
            struct.pack("!3HIH4s", 0xC00C, 1, 1, 5, 4, socket.inet_aton(a)) for a in addresses
        ]
        self._transport.sendto(b"".join([head, query[12 : end + 5], *records]), sender)


def _variable(name):
    return name.upper().replace("-", "_")


async def _copy(reader, writer):
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.write_eof()
    except OSError:
        writer.close()  # the other end learns of the break
