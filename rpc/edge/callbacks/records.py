"""A callback as the directory stores it, and which callbacks cover a resource."""

import dataclasses

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK
from quorepo.internal.v1.callback_pb2 import StoredCallback
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.v1 import callback_pb2


@dataclasses.dataclass(frozen=True, slots=True)
class Callback:
    """The settings of an HTTP endpoint that approves pushes, renames or logins.

    See protos/quorepo/v1/callback.proto.
    """

    scope: str
    url: str
    timeout_s: float
    fail_open: bool
    authenticates: bool
    remember_s: float
    renames: bool
    secret: str = dataclasses.field(repr=False)
    owner: bytes = b""  # see rpc/edge/access/owners.py; empty: an older release set it
    is_outdated: bool = False

    @classmethod
    def of(cls, row: PolicyRow) -> Callback:
        """Decodes a callback from its row in the directory."""
        stored = StoredCallback.FromString(row.record)
        given = stored.callback
        return cls(
            row.scope,
            given.url,
            given.timeout_s,
            given.fail_open,
            given.authenticates,
            given.remember_s,
            given.renames,
            stored.secret,
            stored.owner,
            stored.is_outdated,
        )

    def path(self, repository: str) -> str:
        """Returns the path on which the callback is set: its folder, or, if it is set on a single
        repository, the path passed as `repository`.
        """
        return self.scope if self.scope.endswith("/") else repository


def record_of(callback: callback_pb2.Callback, secret: str, owner: bytes = b"") -> bytes:
    """Encodes a callback as the record that the directory stores."""
    return StoredCallback(callback=callback, secret=secret, owner=owner).SerializeToString()


def callbacks_on(directory: Directory, scopes: tuple[str, ...]) -> list[Callback]:
    """Returns the callbacks that are set directly on these repositories or folders, in the order of
    `scopes`.
    """
    return directory.remembered(_on, directory, scopes) if directory.is_in_use else []


def authenticating(directory: Directory) -> list[Callback]:
    """Returns all login callbacks, which authenticate unknown callers, the longest path first."""
    return directory.remembered(_authenticating, directory)


def _on(directory: Directory, scopes: tuple[str, ...]) -> list[Callback]:
    rows = directory.rows(access.policies_on, CALLBACK, scopes)
    return sorted(map(Callback.of, rows), key=lambda callback: scopes.index(callback.scope))


def _authenticating(directory: Directory) -> list[Callback]:
    found = map(Callback.of, directory.rows(access.policies_on_folders, CALLBACK))
    return sorted((each for each in found if each.authenticates), key=lambda c: -len(c.scope))
