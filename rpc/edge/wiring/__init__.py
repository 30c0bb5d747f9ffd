"""Builds the components of the edge and of a front.

Each class adds the parts of one subject to the class before it: `ReadPath`, `WritePath`,
`Outbound`, `MaintenanceParts`, and `Edge`. A `Front` extends only `ReadPath`. `api.py` and
`pages.py` build the handlers from these parts, for both processes.

Each part gets the parts that it calls, and the sections of the configuration that it reads, as
arguments of its constructor. So it can call only parts that `Edge` makes before it. The protocols
(`http/`, `ssh/`, `grpc/`, `web/`) call these parts, and no part calls a protocol. A few calls go
the other way: a context asks the guard (`Authorizer` in `request/request_context.py`), `reads` asks
`past` for a moment, `reads` and `loads` tell `derivation` of new packs, `refused_logins` tells
`auditor`, and `sender` asks `owners` whether a callback is stopped.

Each value that changes while the node runs has one owner: `users_file` the users of the file,
`fsck` the rules for new objects, `clock` the time, and `failures` the way to end the process.
"""
