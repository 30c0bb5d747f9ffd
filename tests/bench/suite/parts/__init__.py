"""The parts of the benchmark. Each is a function of a `Site` and a `Recorder`."""

from collections.abc import Callable
from typing import NamedTuple

from bench.suite.parts import (
    arrival,
    cluster,
    commands,
    copies,
    events,
    fetches,
    growth,
    lfs,
    pages,
    reads,
    replication,
    start,
    transfers,
    writes,
)


class Part(NamedTuple):
    name: str
    run: Callable
    is_for_each_history: bool = False  # the others run once, with the small history
    needs_history_on_node: bool = True


# In the order in which they run. `arrival` needs an empty node, `copies` leaves a cluster of two,
# and the three after it run before the site's node takes a share of the cores.
PARTS = {
    part.name: part
    for part in (
        Part("arrival", arrival.run, is_for_each_history=True, needs_history_on_node=False),
        Part("reads", reads.run, is_for_each_history=True),
        Part("writes", writes.run, is_for_each_history=True),
        Part("clones", transfers.run_clones, is_for_each_history=True),
        Part("fetches", fetches.run, is_for_each_history=True),
        Part("pages", pages.run, is_for_each_history=True),
        Part("export", copies.run_export, is_for_each_history=True),
        Part("copies", copies.run, is_for_each_history=True),
        Part("cluster", cluster.run, needs_history_on_node=False),
        Part("replication", replication.run, needs_history_on_node=False),
        Part("growth", growth.run, needs_history_on_node=False),
        Part("commands", commands.run),
        Part("events", events.run),
        Part("start", start.run),
        Part("pushes", transfers.run_pushes),
        Part("lfs", lfs.run),
    )
}
