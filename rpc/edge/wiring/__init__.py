"""Builds the components of the edge and of a front.

Each step is a function `wire_X`. It takes the results of earlier steps, and returns its own
components as a frozen dataclass, so mypy checks their order. `wire_edge` calls all
steps. `wire_front` calls those for reads, with proxies for the edge's workers and
slots, and passes None where a shared handler takes components for writes.

A component gets only the components that it calls and the sections of the configuration that it
reads, never a step's whole result. The protocols (`http/`, `ssh/`, `grpc/`, `web/`) call the
components, and no component calls a protocol.

A few components call one that is built later. The later step then assigns a hook:
`disk.evict`, `states.queries`, `reads.at_moment`, `reads.sources`, `logins.ask_forge`,
`trail.collect`, and in a front `loads.cold_slot`.

Each value that changes while the node runs has one owner: `users_file` the users of the file,
`fsck` the rules for new objects, `clock` the time, and `failures` the way to end the process.
"""
