"""Whether the readers of a repository may read its past. The directory keeps that like a rule."""

from __future__ import annotations

from quorepo.cluster.state import access_lookups
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.edge.access.grants import is_public
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Place

_KIND = "past"  # in the table `policies`
_CLOSED, _TO_READERS, _TO_ANYONE = "closed", "open to readers", "open to anyone"


def is_past_open(directory: Directory, place: Place) -> bool:
    """A past that was opened in private is closed while the repository is public, however it became
    so: nobody has decided to publish that past."""
    rows = directory.rows(access_lookups.policies_on, _KIND, (place.repository_id,))
    setting = rows[0].record.decode() if rows and not directory.is_stale else _CLOSED
    return setting == _TO_ANYONE or (setting == _TO_READERS and not is_public(directory, place))


def past_change(place: Place, *, is_open: bool, to_anyone: bool) -> ChangeAccess:
    """The change that opens or closes a repository's past."""
    setting = _CLOSED if not is_open else _TO_ANYONE if to_anyone else _TO_READERS
    policy = SetPolicy(
        kind=_KIND, scope=place.repository_id, record=setting.encode(), summary=setting
    )
    return ChangeAccess(set_policy=policy)
