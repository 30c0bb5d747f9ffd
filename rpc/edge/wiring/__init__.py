"""Builds the components of the edge and of a front, except those of the optional features.

Each step is a function `wire_X`. It takes the results of earlier steps, and returns its own
components as a frozen dataclass, so mypy checks their order. `wire_edge` calls the steps up to
maintenance, and returns their results as `EdgeParts`. From those, `rpc/node/edge_wiring.py` builds
the features, health and the API. `rpc/node/front_wiring.py` calls the steps for reads
(`ReadParts`), with proxies for the edge's workers and slots, and passes None where a shared handler
takes components for writes.

A component gets only the components that it calls and the sections of the configuration that it
reads, never a step's whole result. The protocols (`http/`, `ssh/`, `grpc/`) call the components,
and no component calls a protocol.

A few components call one that needs them, and so is built later. The wiring then assigns a hook:
`states.queries`, `reads.at_moment`, `lfs_checker.source_files`, `methods.passed_on`, and for
mirrors `reads.sources` and `logins.ask_forge`. Others have a default, which the wiring replaces:
`disk.evict`, the SSH server's `logins_elsewhere`, and in a front `loads.cold_slot`.

Each value that changes while the node runs has one owner: `users_file` the users of the file,
`fsck` the rules for new objects, `clock` the time, and `failures` the way to end the process.
"""
