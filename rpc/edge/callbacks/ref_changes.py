"""Asks callbacks whether a change may be made, and reports their refusal.

The caller must make apply compare the old values that were asked about.
"""

import asyncio
import contextlib
import dataclasses
import uuid
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence
from typing import Literal

from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.callbacks.callback_sender import (
    CallbackFailed,
    CallbackResponse,
    CallbackStopped,
    Sender,
)
from quorepo.rpc.edge.callbacks.previews import Preview
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.request.origin import Origin

_REASON_CHARACTERS_MAX = 300  # each refused ref repeats it


@dataclasses.dataclass(frozen=True, slots=True)
class PendingRefChange:
    """A pending change of refs, with all that callbacks need to approve or deny it."""

    origin: Origin
    repository_id: str | None
    preview: Preview
    refs: Sequence[tuple[bytes, str | None, str | None]]  # name, old, new
    push_options: Sequence[str] = ()
    source: str | None = None  # of a fork or a rename
    forced: Container[bytes] = ()  # names of refs


class Callbacks:
    """Asks HTTP callbacks to approve ref changes and renames, like a pre-receive hook."""

    def __init__(self, sender: Sender, advertise: AdvertiseSection, git: GitSection) -> None:
        self._sender = sender
        self._advertise = advertise
        self._git = git

    async def refusal_by(self, callbacks: Sequence[Callback], pending: PendingRefChange) -> str:
        """Asks all callbacks concurrently to approve a pending ref change, and then closes the
        change's preview. Returns the first refusal's text, or "" if all approve.

        Raises:
            Unavailable: no callback said no, and a callback gave no answer.
        """
        with contextlib.closing(pending.preview):
            return await first_refusal(self._ask(callback, pending) for callback in callbacks)

    async def _ask(self, callback: Callback, pending: PendingRefChange) -> str:
        origin, preview = pending.origin, pending.preview
        path = callback.path(preview.path)
        # Hidden refs are for admins of `/`, and only these two kinds of callback must be theirs.
        hidden = () if path == "/" or callback.authenticates else self._git.hidden_prefixes
        refs = [
            {
                "name": name.decode("utf-8", "backslashreplace"),
                "old": old,
                "new": new,
                "forced": name in pending.forced,
            }
            for name, old, new in pending.refs
            if not is_hidden(name, hidden)
        ]
        if not refs:
            return ""
        with preview.token(f"callback of {path}") as token:
            payload = {
                "repository_id": pending.repository_id,
                "creates": preview.creates or bool(pending.source),
                "source": pending.source,
                "refs": refs,
                "push_options": list(pending.push_options),
                "token": token,
                "endpoint": self._advertise.grpc_address,
            }
            return await self.verdict_of(callback, "push", origin, preview.path, payload)

    async def verdict_of(
        self,
        callback: Callback,
        kind: Literal["push", "rename"],
        origin: Origin,
        repository: str,
        payload: Mapping[str, object],
    ) -> str:
        """Asks one callback to approve a push or a rename. Returns its refusal's text; empty if it
        agrees. Raises Unavailable.
        """
        request_id = str(uuid.UUID(bytes=origin.asked_as or origin.request_id))
        payload = {**payload, "user": origin.actor, "request_id": request_id}
        try:
            answer = await self._sender.ask(callback, kind, repository, payload, CallbackResponse)
        except CallbackFailed as error:
            if not callback.fail_open:
                if isinstance(error, CallbackStopped):  # a no, because a retry would not help
                    return f"declined, because {error.message}: {error.next_step}"
                raise
            answer = CallbackResponse(
                allow=True, message=f"warning: {error.message}; continuing without it"
            )
        message, ctx = answer.message or "", origin.ctx
        if message and ctx is not None and message not in ctx.messages:
            ctx.messages += (message,)
        if answer.allow:
            return ""
        why = " ".join(message.split())[:_REASON_CHARACTERS_MAX]
        return f"declined by the callback of {callback.path(repository)!r}" + (
            f": {why}" if why else ""
        )


async def first_refusal(verdicts: Iterable[Awaitable[str]]) -> str:
    """Awaits the callbacks' answers concurrently, and returns the first refusal's text; without a
    refusal it raises the first error, or returns "" if all approve.
    """
    results = await asyncio.gather(*verdicts, return_exceptions=True)
    for result in results:
        if result and isinstance(result, str):
            return result
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return ""
