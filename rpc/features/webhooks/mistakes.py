"""Warns of likely mistakes in a new webhook, which would make it miss events or
send useless ones."""

import dataclasses
import time
from collections.abc import Iterator, Sequence

from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.ref_patterns import advice_on, is_literal, prefixes_of
from quorepo.rpc.edge.access.rule_reach import count_matches
from quorepo.rpc.edge.events.webhook_records import Webhook
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import Resource

_COUNTING_S = 1.0  # then no further pattern is counted


@dataclasses.dataclass(eq=False, repr=False)
class WebhookWarnings:
    """Warns of likely mistakes in a new webhook, such as a pattern that matches no ref.

    Lives in the edge's event loop.
    """

    states: States
    advertise: AdvertiseSection
    git: GitSection

    async def of(
        self, resource: Resource, stored: StoredWebhook, others: list[Webhook]
    ) -> list[str]:
        """Returns warnings about a webhook. `others` are the resource's other webhooks."""
        found = await self.states.in_thread(lambda: list(self._idle(resource, stored.ref_patterns)))
        if stored.ref_patterns and "push" not in stored.events:
            found.append("ref patterns limit only the event push, which this webhook does not send")
        found += [
            f"webhook {other.id} sends to this URL too; to change a webhook, use --replace ID"
            for other in others
            if other.stored.url == stored.url
        ]
        if not self.advertise.public_url:
            found.append(
                "advertise.public_url is not set, so the URLs in a body name the node that sends it"
            )
        return found

    def _idle(self, resource: Resource, patterns: Sequence[str]) -> Iterator[str]:
        ends = time.monotonic() + _COUNTING_S
        for pattern in patterns:
            rest = b"" if is_literal(pattern) else b"*"
            if pattern == "HEAD":
                yield "no push changes 'HEAD'; name the branch"
            elif all(
                is_hidden(start + rest, self.git.hidden_prefixes) for start in prefixes_of(pattern)
            ):
                yield f"{pattern!r} matches only hidden refs, which are never sent"
            elif advice := advice_on(pattern):
                yield f"{pattern!r} may match fewer refs than you mean; {advice}"
            elif pattern != "*" and time.monotonic() < ends:
                count, is_cut = count_matches(
                    self.states, resource, pattern, self.git.hidden_prefixes
                )
                if not count and not is_cut:
                    yield f"{pattern!r} matches no ref on {resource.path!r} yet"
