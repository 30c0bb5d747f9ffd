"""Decides which credentials expire soon, writes their warning, and counts them for the alert."""

import time

from quorepo.cluster.state.machine.lookups.credentials import expiring_count
from quorepo.cluster.state.machine.schema.access import ID_BYTES
from quorepo.rpc.common.units import DAY_S
from quorepo.rpc.edge.background import IDLE, BackgroundJob
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Proof

RENEW_KEY = "renew it with `quorepo user key add`, using a token that lasts longer"
_WARNING_MS = 14 * DAY_S * 1000
_SHORT_LIFE_MS = (7 * DAY_S + 3600) * 1000  # a week, and a margin for the nodes' clocks
_COUNT_INTERVAL_S = 30.0
_ADVICE = {
    "token": "an admin of / can create a new one",
    "key": RENEW_KEY,
    "signed": "mint a new one",
}


def expires_soon(created_ms: int, expires_ms: int, now_ms: int) -> bool:
    """Returns whether a credential is long-lived, and has at most two weeks left."""
    return created_ms + _SHORT_LIFE_MS < expires_ms <= now_ms + _WARNING_MS


def credential_name(proof: Proof) -> str:
    """Returns a credential's kind and id, which are no secret."""
    if proof.kind == "signed":
        return "token"
    return f"{'SSH key' if proof.kind == 'key' else 'token'} {proof.value[:ID_BYTES].hex()}"


def expiry_warning(proof: Proof, expires_ms: int) -> str:
    """Returns the line that tells a user when their token or key expires, and what to do. It is
    ASCII, as a gRPC header must be.
    """
    when = time.strftime("%Y-%m-%d at %H:%M UTC", time.gmtime(expires_ms // 1000))
    return f"warning: your {credential_name(proof)} expires on {when}; {_ADVICE[proof.kind]}"


def expiring_credentials_job(directory: Directory, metrics: EdgeMetrics) -> BackgroundJob:
    """Returns the job that updates the gauge of credentials that expire soon."""

    async def count() -> object:
        now_ms = directory.now_ms()
        rows = await directory.many_rows(
            expiring_count, now_ms, now_ms + _WARNING_MS, _SHORT_LIFE_MS
        )
        metrics.credentials_expiring.set(sum(rows))
        return None if rows else IDLE

    return BackgroundJob("expiring credentials", count, _COUNT_INTERVAL_S)
