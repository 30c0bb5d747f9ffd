"""A callback as the directory stores it, and which callbacks cover a place."""

from __future__ import annotations

import dataclasses

from quorepo.cluster.state import access_lookups
from quorepo.cluster.state.access_lookups import PolicyRow
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.v1 import callback_pb2

KIND = "callback"  # in the table `policies`


@dataclasses.dataclass(frozen=True, slots=True)
class Callback:
    """See protos/quorepo/v1/callback.proto."""

    scope: str
    url: str
    timeout_s: float
    fail_open: bool
    authenticates: bool
    remember_s: float
    renames: bool
    secret: str = dataclasses.field(repr=False)

    @classmethod
    def of(cls, row: PolicyRow) -> Callback:
        """Reads what `record_of` wrote."""
        stored = callback_pb2.SetCallbackRequest.FromString(row.record)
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
        )

    def path(self, repository: str) -> str:
        """The scope as people name it, given the path of a repository that it covers."""
        return self.scope if self.scope.endswith("/") else repository


def record_of(callback: callback_pb2.Callback, secret: str) -> bytes:
    """The secret lies beside the callback, so that a listed message has no field for it."""
    return callback_pb2.SetCallbackRequest(callback=callback, secret=secret).SerializeToString()


def callbacks_on(directory: Directory, scopes: tuple[str, ...]) -> list[Callback]:
    """The callbacks on exactly these scopes, in their order."""
    return directory.remembered(_on, directory, scopes) if directory.is_in_use else []


def authenticating(directory: Directory) -> list[Callback]:
    """All callbacks that decide on unknown callers, the longest path first."""
    return directory.remembered(_authenticating, directory)


def _on(directory: Directory, scopes: tuple[str, ...]) -> list[Callback]:
    rows = directory.rows(access_lookups.policies_on, KIND, scopes)
    return sorted(map(Callback.of, rows), key=lambda callback: scopes.index(callback.scope))


def _authenticating(directory: Directory) -> list[Callback]:
    found = map(Callback.of, directory.rows(access_lookups.policies_on_folders, KIND))
    return sorted((each for each in found if each.authenticates), key=lambda c: -len(c.scope))
