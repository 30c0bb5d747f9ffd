"""Conditions and records of a `BareEdge`'s directory, for tests of who gets in."""

import contextlib
import time
from unittest import mock

import jwt

from quorepo.rpc.common.tokens import token_digest
from quorepo.rpc.edge.access.mirror_records import FolderOptions
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.storage.errors import Unavailable
from quorepo.v1.access_pb2 import Issuer
from support.issuers import KEYS, pem


def without_state():
    """Within the block, every lookup fails as on a node that has not joined yet."""
    return mock.patch.object(Directory, "remembered", side_effect=Unavailable("no state"))


@contextlib.contextmanager
def cut_off(node, *, is_stale=False):
    """Within the block the node knows that it has no majority; if stale, for too long."""
    with (
        mock.patch.object(node.edge.replica.directory, "is_cut_off", True),
        mock.patch.object(Directory, "is_stale", is_stale),
    ):
        yield


def add_token(node, user, token):
    """Gives a user a token that it has chosen."""
    credential = {"user": user, "kind": "token", "digest": token_digest(token)}
    node.change_access(add_credential=credential)


def add_cache(node, path, *only, forge_decides=True):
    """Stores a mirrored folder. It is sealed if the forge decides who reads."""
    options = FolderOptions(path, only, 0, 0, False, 0, forge_decides=forge_decides)
    node.mirror(path, folder=options, is_sealed=forge_decides)


def add_issuer(node, name="forge", **settings):
    """Stores an issuer. Returns a function that signs claims; None leaves a claim out."""
    key = KEYS["EdDSA"]()
    issuer = Issuer(name=name, public_keys=[pem(key)], audience="us", life_max_s=3600)
    issuer.MergeFrom(Issuer(**settings or {"below": ["/"], "operations": ["read", "write"]}))
    node.change_access(set_issuer={"name": name, "record": issuer.SerializeToString()})

    def sign(**given):
        now_s = int(time.time())
        claims = {"iss": issuer.url or name, "sub": "ada", "aud": issuer.audience}
        claims |= {"iat": now_s - 1, "exp": now_s + 600, "repositories": ["/"], **given}
        present = {claim: value for claim, value in claims.items() if value is not None}
        return jwt.encode(present, jwt.Key.load(key, "EdDSA"))

    return sign
