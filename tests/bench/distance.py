"""What a fetch and a push cost when the nodes are apart. Needs root.

    PYTHONPATH=tests .venv/bin/python -m bench.distance

The client is beside its node, and is a user of `user add`. Each figure is the median of the whole
git command in milliseconds, over HTTPS.
"""

import argparse
import os
import statistics
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

from support.git import WorkTree
from support.nodes.sites import cluster_at_sites

from bench.raw_fetch import pass_by
from quorepo.rpc.edge.reads.confirmations import _FAR_AFTER_S

# n1 leads.
LAYOUTS = (
    ("three zones, at the leader", "n1 | n2 | n3", "n1"),
    ("three zones, at a follower", "n1 | n2 | n3", "n2"),
    ("two regions, in the main one", "n1 n2 | n3", "n2"),
    ("two regions, in the other", "n1 n2 | n3", "n3"),
    ("a read replica in an office", "n1 n2 n3 | office", "office"),
)


def measure(sites, work, url, runs):
    """Returns the milliseconds of a fetch without news, and of a small push."""
    times = {"fetch": [], "push": []}
    for _ in range(runs):
        work.commit("more", {"file": os.urandom(100)})
        for command, seconds in times.items():
            began = time.monotonic()
            sites.git("-C", str(work.path), command, url, "main")
            seconds.append(time.monotonic() - began)
    return [round(1000 * statistics.median(seconds)) for seconds in times.values()]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--round-trips-ms", type=int, nargs="+", default=[2, 30, 120])
    parser.add_argument("--runs", type=int, default=7)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        cluster_at_sites(Path(folder), learners=["office"]) as sites,
    ):
        work = WorkTree(Path(folder) / "app")
        work.commit("first")
        sites.git("-C", str(work.path), "push", sites.url("n1", "app"), "main")
        token = sites.api("n1", "UserService/AddUser", user="ada")["token"]
        sites.api("n1", "AccessService/SetGrant", subject="ada", role="ROLE_WRITE", path="/")
        print("| fetch / push |", *(f"{ms} ms |" for ms in options.round_trips_ms))
        for name, places, node in LAYOUTS:
            url, cells = sites.url(node, "app"), []
            url = url.replace(urlsplit(url).password, token)
            for ms in options.round_trips_ms:
                sites.link(places, rtt_s=ms / 1000)
                measure(sites, work, url, 2)
                pass_by(_FAR_AFTER_S)  # until the node knows that it is far, as at a real site
                cells.append("{} / {} |".format(*measure(sites, work, url, options.runs)))
            print(f"| {name} |", *cells, flush=True)


if __name__ == "__main__":
    main()
