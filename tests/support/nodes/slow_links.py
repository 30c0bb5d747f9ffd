"""A program that delays, throttles and drops the IP packets which are routed to its device `wan`.

It does the work of `tc netem`, which not every kernel has. Each line on its standard input is JSON:
the arguments of `Links`, or null. It answers each with the bytes carried so far.
"""

import collections
import fcntl
import heapq
import itertools
import json
import os
import random
import select
import socket
import struct
import sys
import time

_TUNSETIFF, _TUN_WITH_VNET_HEADER = 0x400454CA, 0x5001
_TUNSETOFFLOAD, _CHECKSUM_AND_TSO = 0x400454D0, 3  # large segments pass whole, which saves CPU
# Below this, one large segment would fill the queue, and all packets behind it would be dropped.
_TSO_MBIT_MIN = 10
_IP = 10  # where the IP header begins


class Links:
    """One queue for each direction between two sites."""

    def __init__(self, sites, rtt_s=0, mbit=0, loss=0, queue_s=0):
        self._sites, self._rtt_s, self._loss, self._queue_s = sites, rtt_s, loss, queue_s
        self._byte_s = 8e-6 / mbit if mbit else 0
        self.offloads = 0 if 0 < mbit < _TSO_MBIT_MIN else _CHECKSUM_AND_TSO
        self._busy_until = collections.defaultdict(float)

    def arrival(self, source, target, size):
        """Returns when a packet arrives, or None if it is lost."""
        link, now = (self._sites.get(source), self._sites.get(target)), time.monotonic()
        if self._busy_until[link] - now > self._queue_s or random.random() < self._loss:
            return None
        self._busy_until[link] = max(self._busy_until[link], now) + size * self._byte_s
        return self._busy_until[link] + self._rtt_s / 2


def main():
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"wan", _TUN_WITH_VNET_HEADER))
    fcntl.ioctl(device, _TUNSETOFFLOAD, _CHECKSUM_AND_TSO)
    links, flying, order, carried = Links({}), [], itertools.count(), collections.Counter()
    while True:
        wait_s = max(0, flying[0][0] - time.monotonic()) if flying else None
        readable = select.select([sys.stdin, device], [], [], wait_s)[0]
        if sys.stdin in readable:
            if not (line := sys.stdin.readline()):
                return
            if arguments := json.loads(line):
                links = Links(*arguments)
                fcntl.ioctl(device, _TUNSETOFFLOAD, links.offloads)
            print(json.dumps(list(carried.items())), flush=True)
        if device in readable and (packet := os.read(device, 70_000))[_IP] >> 4 == 4:
            pair = tuple(socket.inet_ntoa(packet[_IP + at : _IP + at + 4]) for at in (12, 16))
            if arrival := links.arrival(*pair, len(packet) - _IP):
                carried[pair] += len(packet) - _IP
                heapq.heappush(flying, (arrival, next(order), packet))
        while flying and flying[0][0] <= time.monotonic():
            os.write(device, heapq.heappop(flying)[2])


if __name__ == "__main__":
    main()
