"""Of a user's credentials, only an expired token makes way for a new one."""

import os

import pytest
from support.bare_edge import bare_edge

from quorepo.cluster.state.machine.lookups.access import credentials_of
from quorepo.internal.v1.core_pb2 import CoreCondition

NOW_MS = 4_000_000_000_000


@pytest.mark.parametrize(
    ("kind", "expires_ms", "pause_s", "is_removed"),
    [
        ("token", NOW_MS, 0, True),
        ("token", NOW_MS, 60, False),
        ("token", NOW_MS + 1, 0, False),
        ("key", NOW_MS, 0, False),
    ],
)
async def test_only_an_expired_token_is_removed(tmp_path, kind, expires_ms, pause_s, is_removed):
    async with bare_edge(tmp_path) as node:
        edge = node.edge
        user = node.user().user  # its first token never expires
        credential = {"user": user, "kind": kind, "digest": os.urandom(32)}
        node.change_access(add_credential=credential | {"expires_ms": expires_ms})

        node.core.ahead_ms = NOW_MS - edge.base.clock.now_ms()
        edge.base.clock.now_ms = lambda: NOW_MS
        node.core.condition = CoreCondition(deletion_pause_s=pause_s)

        held = await edge.replica.directory.many_rows(credentials_of, user)
        assert await edge.access.access_changes.remove_expired_token(held) == is_removed

        left = await edge.replica.directory.many_rows(credentials_of, user)
        assert {row.expires_ms for row in left} == ({0} if is_removed else {0, expires_ms})
