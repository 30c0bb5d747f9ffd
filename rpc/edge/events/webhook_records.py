"""Reads webhooks and their saved delivery states from the directory's database."""

import dataclasses
import json
from collections.abc import Container
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups.access import scopes_below
from quorepo.cluster.state.machine.schema.local_indexes import NOTABLE_WEBHOOKS
from quorepo.cluster.state.machine.schema.policy_kinds import (
    WEBHOOK,
    WEBHOOK_CURSOR,
    WEBHOOK_SKIP,
    WEBHOOK_STATE,
)
from quorepo.cluster.state.machine.schema.row_checks import check_page, check_rows
from quorepo.internal.v1.webhook_pb2 import StoredWebhook, WebhookState

STUCK_MS = 300_000
HIDDEN_QUERY = "?<hidden query>"  # with a blank, so that a copy of it is refused as a URL
_WITH_PATHS = "policies LEFT JOIN paths ON repository_id = scope"
_PATH = "coalesce(path, iif(scope LIKE '%/', scope, ''))"  # empty: the repository was deleted

Key = tuple[str, str]  # scope, id


@dataclasses.dataclass(frozen=True, slots=True)
class Webhook:
    """A stored webhook. `scope` is a folder or a repository's id."""

    scope: str
    id: str
    stored: StoredWebhook = dataclasses.field(repr=False)

    @property
    def scopes(self) -> list[str]:
        """The scopes (folders or a repository id) that the webhook has been set on, the oldest
        first; moving its folder adds one.
        """
        return [span.scope for span in self.stored.spans] or [self.scope]


def shown_url(stored: StoredWebhook) -> str:
    """Returns the URL without its query, which may hold a token."""
    url, _, query = stored.url.partition("?")
    return url + HIDDEN_QUERY if query else url


def stored_keys(connection: Connection, limit: int = -1) -> list[Key]:
    """Returns the scope and id of every webhook."""
    check_page(connection, "policies", "kind, scope", (WEBHOOK,), limit)
    query = "SELECT scope, name FROM policies WHERE kind = ? LIMIT ?"
    return connection.execute(query, (WEBHOOK, limit)).fetchall()


def scopes_of(connection: Connection, name: str) -> list[str]:
    """Returns the scope (folder or repository id) of the webhook with the id `name`, in a list that
    is empty if there is no such webhook.
    """
    query = "SELECT scope FROM policies WHERE kind = ? AND name = ?"
    return [scope for (scope,) in connection.execute(query, (WEBHOOK, name))]


def listed(
    connection: Connection, path: str, after: tuple[str, str], limit: int
) -> list[tuple[str, str, str]]:
    """Returns (path, scope, id) of the webhooks on a path and below it, sorted by path and id."""
    start = path.removeprefix("/") if path.endswith("/") else None
    scopes = scopes_below(connection, path, WEBHOOK)
    narrowed = "" if scopes is None else "AND scope IN (SELECT value FROM json_each(?1))"
    return connection.execute(
        f"SELECT {_PATH} AS shown, scope, name FROM {_WITH_PATHS}"  # noqa: S608
        f" WHERE kind = ?2 {narrowed} AND (shown, name) > (?3, ?4)"
        " AND (shown = ?5 OR substr(shown, 1, length(?6)) = ?6) ORDER BY shown, name LIMIT ?7",
        (json.dumps(scopes), WEBHOOK, *after, path, start, limit),
    ).fetchall()


def skipped(connection: Connection) -> list[str]:
    """Returns the ids of the deliveries that admins have skipped."""
    check_rows(connection, "policies", WEBHOOK_SKIP)
    rows = connection.execute("SELECT name FROM policies WHERE kind = ?", (WEBHOOK_SKIP,))
    return [name.partition("/")[2] for (name,) in rows]


def saved(
    connection: Connection, keys: list[tuple[str, str]]
) -> list[tuple[Webhook, bytes, WebhookState]]:
    """Returns the stored webhooks with these (scope, id) keys, each with its saved event cursor and
    delivery state; omits those that do not exist.
    """
    query = "SELECT record FROM policies WHERE kind = ? AND scope = ? AND name = ?"
    found = []
    for key in keys:
        for kind in (WEBHOOK, WEBHOOK_CURSOR, WEBHOOK_STATE):
            check_rows(connection, "policies", kind, *key)

        record, cursor, state = (
            (connection.execute(query, (kind, *key)).fetchone() or (b"",))[0]
            for kind in (WEBHOOK, WEBHOOK_CURSOR, WEBHOOK_STATE)
        )
        if record:
            stored = StoredWebhook.FromString(record)
            webhook = Webhook(*key, stored)
            found.append((webhook, cursor or stored.start, WebhookState.FromString(state)))
    return found


def encoded(state: WebhookState) -> bytes:
    """Serializes a webhook's delivery state, with a leading flag if it has only finished
    deliveries, so that the search for pending or failed ones (`notable_states`) can skip it.
    """
    is_routine = [field.name for field, _ in state.ListFields()] in ([], ["finished"])
    return WebhookState(is_routine=is_routine).SerializeToString() + state.SerializeToString()


def notable_states(connection: Connection) -> list[tuple[str, str, WebhookState]]:
    """Returns (path, id, state) of the webhooks whose saved state may hold more than finished
    deliveries, such as pending or failed ones.
    """
    query = f"SELECT {_PATH}, name, record FROM {_WITH_PATHS} {NOTABLE_WEBHOOKS}"  # noqa: S608
    rows = sorted(connection.execute(query))
    return [(path, name, WebhookState.FromString(record)) for path, name, record in rows]


def waiting_since(connection: Connection) -> list[int]:
    """Returns the time of the oldest undelivered event of each webhook that has one."""

    # These hold back a cut of the history, so they are not taken from an index.
    check_rows(connection, "policies", WEBHOOK_STATE)
    rows = connection.execute("SELECT record FROM policies WHERE kind = ?", (WEBHOOK_STATE,))
    states = (WebhookState.FromString(record) for (record,) in rows)
    return [state.waiting_since_ms for state in states if state.waiting_since_ms]


def stuck(connection: Connection, now_ms: int) -> list[str]:
    """Returns the names of the webhooks that are stuck and need an admin, for the health report."""
    skips = set(skipped(connection))
    return [
        f"{name} on {path or 'a deleted repository, with / as its PATH'} ({why})"
        for path, name, state in notable_states(connection)
        if (why := problem_of(state, skips, now_ms))
    ]


def problem_of(state: WebhookState, skips: Container[str], now_ms: int) -> str:
    """Returns why a webhook needs an admin; empty if it does not."""
    if state.stopped:
        return state.stopped
    if state.lost.id and state.lost.id not in skips:
        return state.lost.error
    if state.waiting_since_ms > now_ms + STUCK_MS:
        return "an event has waited since before log time was set back"
    if 0 < state.waiting_since_ms <= now_ms - STUCK_MS:
        why = state.failing[0].delivery.error if state.failing else "it does not keep up"
        return f"an event has waited for {(now_ms - state.waiting_since_ms) // 60_000} min: {why}"
    return ""
