"""Authenticates guests: callers whose token or SSH key only an HTTP callback knows.

A guest has no account, so no grant holds for it. The cluster's own credentials never get here
(`rpc/edge/access/logins.py`).
"""

import asyncio
import base64
import contextlib
import copy
import dataclasses
from collections import OrderedDict
from time import monotonic
from typing import Any

from pydantic import ConfigDict, Field, ValidationInfo, field_validator, model_validator

from quorepo.rpc.edge.access.former_paths import served_at, served_resource
from quorepo.rpc.edge.access.grants import is_public, may
from quorepo.rpc.edge.access.mirror_records import forge_authenticates
from quorepo.rpc.edge.access.signed_tokens import AccessClaims
from quorepo.rpc.edge.callbacks.callback_sender import CallbackResponse, Sender
from quorepo.rpc.edge.callbacks.records import Callback, authenticating, callbacks_on
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.callers import node_context
from quorepo.rpc.edge.request.rights import ALLOWED, Identity, Limit, Resource
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.errors import QuorepoError, Unauthenticated, Unavailable
from quorepo.storage.processes.tasks import shielded

_REMEMBERED_MAX = 10_000
_FAILURE_REMEMBERED_S = 1.0
_SLACK_S = 1.0  # between the end of an answer and the review that asks again


@dataclasses.dataclass(frozen=True, slots=True, repr=False)
class Credential:
    """A token or SSH key that the cluster does not know, as it is sent to a login callback."""

    token: str | None = None
    login: str | None = None  # the user name of HTTP Basic
    key: str | None = None

    @classmethod
    def of_key(cls, key: bytes) -> Credential:
        """Converts a public key from SSH's bytes, which begin with its type, to the text that
        `authorized_keys` has."""
        kind = key[4 : 4 + int.from_bytes(key[:4], "big")].decode("ascii", "replace")
        return cls(key=f"{kind} {base64.b64encode(key).decode()}")


class NoLoginCallback(Unauthenticated):
    """Raised when a credential is unknown, and no login callback covers the requested path."""


class _Login(CallbackResponse, AccessClaims):
    """A login callback's response: whether the caller is accepted, its name and its rights."""

    # A misspelt restriction must not open more.
    model_config = ConfigDict(frozen=True, extra="forbid")

    user: str | None = Field(None, max_length=255, validate_default=True)
    repository_ids: tuple[()] = ()  # an id does not show whether it lies below the path

    @model_validator(mode="before")
    @classmethod
    def _plain_no(cls, answer: Any) -> Any:
        """Drops the null fields that Go puts into a refusal, which would fail validation."""
        if isinstance(answer, dict) and answer.get("allow") is False:
            return {name: value for name, value in answer.items() if value is not None}
        return answer

    @field_validator("user")
    @classmethod
    def _named(cls, user: str | None, info: ValidationInfo) -> str | None:
        if info.data.get("allow") and not (user and user.isprintable()):
            raise ValueError("a yes names its user")
        return user

    @field_validator("repositories")
    @classmethod
    def _below(cls, paths: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        assert isinstance(info.context, Callback)
        if any(info.context.scope not in Resource(path).scopes for path in paths):
            raise ValueError("beyond the callback's path")
        return paths


class Guests:
    """Authenticates unknown tokens and SSH keys through HTTP callbacks, and caches the answers.

    Lives in the edge's event loop.
    """

    def __init__(self, directory: Directory, sender: Sender, tasks: Tasks) -> None:
        self.directory = directory
        self.sender = sender
        self.tasks = tasks
        # No LRUCache, because a credential must also leave the memory when its answer is over.
        self._known: OrderedDict[tuple[Callback, Credential, str], _Guest] = OrderedDict()

    async def identify(self, credential: Credential, path: str) -> Identity:
        """Authenticates a credential by the login callbacks of a normalized path, the narrowest
        first.

        SSH shows a key before it names a path. All callbacks are asked then, since a public key is
        no secret, and a yes opens only the connection.

        Raises: Unauthenticated if all say no, Unavailable if a callback gave no answer.
        """
        assert path or credential.key
        callbacks = self._covering(path)
        if path and (moved := served_at(self.directory, path)):
            # A caller that may not read the repository gets the answer of a free path.
            with contextlib.suppress(Unauthenticated):
                identity = await self._ask_at_new_path(callbacks, credential, moved.path)
                if may(self.directory, identity, "read", moved):
                    return identity
        return await self._ask(callbacks, credential, path)

    def _covering(self, path: str) -> list[Callback]:
        """Returns the login callbacks above a path; all of them for an empty path."""
        scopes = Resource(path).scopes
        return [each for each in authenticating(self.directory) if not path or each.scope in scopes]

    async def _ask_at_new_path(
        self, at_former_path: list[Callback], credential: Credential, path: str
    ) -> Identity:
        """Identifies a caller that named a former path, by the repository's present `path`.

        A token that is meant for one callback must not reach another through a rename. So other
        callbacks are asked only if the former path has none, as after the move of its folder.
        """
        callbacks = self._covering(path)
        if credential.key is None and forge_authenticates(self.directory, path):
            callbacks = []  # as at that path itself
        elif at_former_path:
            callbacks = [each for each in callbacks if each in at_former_path]
        try:
            return await self._ask(callbacks, credential, path)
        except Unavailable as error:  # its message may name the new folder
            raise Unavailable("a login callback did not answer", next_step="try again") from error

    async def _ask(self, callbacks: list[Callback], credential: Credential, path: str) -> Identity:
        errors: list[QuorepoError] = []
        for callback in callbacks:
            try:
                return await self._guest(callback, credential, path).renewed()
            except Unauthenticated as error:
                errors.append(error)
            except Unavailable as error:
                errors.insert(0, error)
        raise errors[0] if errors else NoLoginCallback(_unknown(credential).message)

    def _guest(self, callback: Callback, credential: Credential, path: str) -> _Guest:
        known, key = self._known, (callback, credential, path)
        guest = known.pop(key, None) or _Guest(self, callback.scope, credential, path)
        while known and (len(known) >= _REMEMBERED_MAX or next(iter(known.values())).is_over):
            known.popitem(last=False)
        known[key] = guest
        return guest


class _Guest:
    """Caches and renews a login callback's answer for one credential and path."""

    def __init__(self, guests: Guests, scope: str, credential: Credential, path: str) -> None:
        self._guests = guests
        self._scope = scope
        self.credential = credential
        self._path = path
        self._verdict: Identity | QuorepoError = _unknown(credential)
        self._fresh_until = 0.0
        self._asking: asyncio.Task[None] | None = None

    @property
    def is_over(self) -> bool:
        return self._asking is None and monotonic() > self._fresh_until

    def now(self) -> Identity:
        """Returns or raises the callback's last verdict, and asks for the next one if it is due.

        So a running request continues while the next answer is awaited.
        """
        callback = self._ask_if_due()
        if monotonic() > self._fresh_until + callback.timeout_s + _SLACK_S:
            raise Unavailable(
                f"the callback of {self._scope!r} has not confirmed this caller in time",
                next_step="try again",
            )
        if isinstance(self._verdict, QuorepoError):
            raise copy.deepcopy(self._verdict)  # each request adds its own metadata
        return self._verdict

    async def renewed(self, path: str = "") -> Identity:
        if path and path != self._path:
            try:
                return await self._guests.identify(self.credential, path)
            except Unauthenticated:  # the yes to an SSH login still opens what is public
                directory = self._guests.directory
                if not is_public(directory, served_resource(directory, path)):
                    raise
        self._ask_if_due()
        if self._asking is not None:
            await shielded(self._asking)
        return self.now()

    def _ask_if_due(self) -> Callback:
        directory = self._guests.directory
        if directory.is_stale:
            raise Unavailable(
                "this node has not reached a majority within auth.stale_max_s",
                next_step="use another node",
            )
        found = callbacks_on(directory, (self._scope,))
        if not (found and found[0].authenticates):
            raise _unknown(self.credential)
        if self.is_over:
            # Several requests share the query, so it runs as the node itself.
            self._asking = node_context().run(
                self._guests.tasks.spawn, self._ask(found[0]), "login"
            )
        return found[0]

    async def _ask(self, callback: Callback) -> None:
        payload, kept_s = dataclasses.asdict(self.credential), callback.remember_s
        try:
            answer = await self._guests.sender.ask(callback, "login", self._path, payload, _Login)
            self._verdict = self._verdict_of(answer)
        except Unavailable as error:
            self._verdict, kept_s = error.with_traceback(None), min(kept_s, _FAILURE_REMEMBERED_S)
        finally:
            self._asking = None
        self._fresh_until = monotonic() + kept_s

    def _verdict_of(self, answer: _Login) -> Identity | QuorepoError:
        if not answer.allow:
            return _unknown(self.credential, answer.message or "")
        given = answer.limit()
        if "repositories" not in answer.model_fields_set:
            given = given._replace(paths=frozenset({self._path}))
        most = Limit(ALLOWED["admin"] - {"admin"}, frozenset({self._scope} if self._path else ()))
        # No name of a user or an issuer has a slash, so this actor is never one of theirs.
        actor = f"{self._scope}:{answer.user}"
        return Identity(actor, limits=(most, given), is_replicated=True, revalidator=self)


def credential_of(identity: Identity) -> Credential | None:
    """Returns the credential that a guest presented; None for any other caller."""
    return identity.revalidator.credential if isinstance(identity.revalidator, _Guest) else None


def _unknown(credential: Credential, message: str = "") -> Unauthenticated:
    return Unauthenticated(f"unknown {'key' if credential.key else 'token'}", next_step=message)
