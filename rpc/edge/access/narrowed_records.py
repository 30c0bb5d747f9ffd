"""Limits the settings of a token issuer or callback that are restored from a backup, so that the
restore does not bring back rights that were revoked after the backup.
"""

from collections.abc import Sequence

from quorepo.internal.v1.callback_pb2 import StoredCallback
from quorepo.rpc.edge.request.rights import Resource
from quorepo.v1 import access_pb2


def narrowed_issuer(then: bytes, later: bytes) -> bytes:
    """Returns a token issuer's settings with only the keys and rights that both the restored
    version `then` and the newer version `later` have.

    Returns b"" if the result would allow nothing.
    """
    old, new = access_pb2.Issuer.FromString(then), access_pb2.Issuer.FromString(later)
    old.public_keys[:] = [key for key in old.public_keys if key in new.public_keys]
    old.discovers &= new.discovers
    old.operations[:] = [one for one in old.operations if one in new.operations]
    old.below[:] = dict.fromkeys(_within(old.below, new.below) + _within(new.below, old.below))
    old.life_max_s = min(old.life_max_s, new.life_max_s)
    has_keys = old.public_keys or old.discovers
    opens = old.url or (old.operations and old.below)
    is_same = (old.url, old.audience) == (new.url, new.audience)
    return old.SerializeToString() if has_keys and opens and is_same else b""


def _within(paths: Sequence[str], others: Sequence[str]) -> list[str]:
    return [path for path in paths if not {path, *Resource(path).scopes}.isdisjoint(others)]


def narrowed_callback(then: bytes, later: bytes) -> bytes:
    """Returns a callback's settings from a backup (`then`), with the secret and owner of its newer
    settings (`later`).

    It authenticates callers only if `later` does too. If its URL has changed since, it is stopped:
    a removal would leave its path open.
    """
    old, new = StoredCallback.FromString(then), StoredCallback.FromString(later)
    has_its_url = new.callback.url == old.callback.url
    old.secret = new.secret or old.secret
    old.callback.authenticates &= new.callback.authenticates and has_its_url
    if has_its_url:
        old.owner, old.is_outdated = new.owner or old.owner, new.is_outdated
    elif old.owner:
        old.is_outdated = True
    return old.SerializeToString()
