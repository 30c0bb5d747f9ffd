"""`name_server.py ZONE` answers A and AAAA queries (RFC 1035) from a file like /etc/hosts."""

import ipaddress
import socket
import struct
import sys
from pathlib import Path

_HEADER_BYTES = 12
_TYPES = {4: 1, 6: 28}  # by the version of IP
_FOUND, _NO_SUCH_NAME = 0x8580, 0x8583
_ASKED_NAME = 0xC000 + _HEADER_BYTES  # a pointer to it


def answer(query, zone):
    labels = []
    end = _HEADER_BYTES
    while length := query[end]:
        labels.append(query[end + 1 : end + 1 + length].decode().lower())
        end += 1 + length
    (kind,) = struct.unpack_from("!H", query, end + 1)

    entries = map(str.split, zone.splitlines())
    known = [ipaddress.ip_address(ip) for ip, name in entries if name == ".".join(labels)]
    records = [
        struct.pack("!HHHIH", _ASKED_NAME, kind, 1, 0, len(ip.packed)) + ip.packed
        for ip in known
        if _TYPES[ip.version] == kind
    ]
    header = struct.pack("!5H", _FOUND if known else _NO_SUCH_NAME, 1, len(records), 0, 0)
    return b"".join([query[:2], header, query[_HEADER_BYTES : end + 5], *records])


if __name__ == "__main__":
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as server:
        server.bind(("::", 53))
        while True:
            query, client = server.recvfrom(4096)
            server.sendto(answer(query, Path(sys.argv[1]).read_text()), client)
