"""The switch that gives the tests' nodes front processes, and the proof that it has worked."""

import contextlib
import os
import socket
from pathlib import Path
from urllib.parse import urlsplit

from support.waiting import PATIENCE_S, eventually

VARIABLE = "QUOREPO_WORKERS__FRONTS"


def wanted():
    """Returns the number of fronts that each node of this run must have."""
    return int(os.environ.get(VARIABLE, "0"))


def check_serving(demo, name):
    """Fails unless the node has all its fronts, and one of them takes a client's connection."""
    up = f'quorepo_fronts{{state="up"}} {wanted()}.0'
    eventually(lambda: up in demo.metrics(name), what=f"{up} on {name}")
    url = urlsplit(demo.nodes[name].http)
    with socket.create_connection((url.hostname, url.port), PATIENCE_S) as client:
        ports = [url.port, client.getsockname()[1]]
        eventually(
            lambda: any(has_connection(pid, ports) for pid in demo.child_pids(name, "front")),
            what=f"a front of {name} accepts a connection",
        )


def has_connection(pid, ports):
    files = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            files.add(os.readlink(link))
    tables = Path(f"/proc/{pid}/net").glob("tcp*")
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    return any(
        [int(address[-4:], 16) for address in row[1:3]] == ports and f"socket:[{row[9]}]" in files
        for row in rows
    )
