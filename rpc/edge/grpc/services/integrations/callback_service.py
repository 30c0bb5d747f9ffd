"""CallbackService of quorepo.v1: sets, removes and lists the callbacks of paths."""

import dataclasses
from urllib.parse import urlsplit

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.internal.v1.callback_pb2 import StoredCallback
from quorepo.rpc.config.sections import CallbacksSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.owners import Owners, owner_name
from quorepo.rpc.edge.callbacks.records import Callback, callbacks_on, record_of
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.access.access_service import AccessCalls
from quorepo.rpc.edge.grpc.services.access.removal_warnings import Loss
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey, page_size
from quorepo.rpc.edge.outbound_urls import check_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import InvalidArgument, PermissionDenied
from quorepo.v1 import access_pb2, callback_pb2, callback_pb2_grpc

_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000
_SECONDS, _SECONDS_MAX = 5.0, 60.0
_SECRET_CHARACTERS_MIN, _SECRET_CHARACTERS_MAX = 16, 1024
_FLAGS = ("fail_open", "authenticates", "renames")


@dataclasses.dataclass(eq=False, repr=False)
class CallbackService(callback_pb2_grpc.CallbackServiceServicer):
    """Manages the HTTP callbacks that check pushes or authenticate users.

    See protos/quorepo/v1/callback.proto.
    """

    access_calls: AccessCalls
    directory: Directory
    guard: Guard
    owners: Owners
    callbacks_config: CallbacksSection

    async def SetCallback(
        self, request: callback_pb2.SetCallbackRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Stores a callback without calling it. Its address is checked at each use."""
        resource = await self.guard.administered(caller(), request.callback.path)
        policy = self._policy(resource, request.callback.authenticates)
        callback = _checked(request.callback, policy.scope, self.callbacks_config)
        if not _SECRET_CHARACTERS_MIN <= len(request.secret) <= _SECRET_CHARACTERS_MAX:
            raise InvalidArgument(
                f"a secret has {_SECRET_CHARACTERS_MIN} to {_SECRET_CHARACTERS_MAX} characters",
                next_step="generate one: openssl rand -hex 32",
            )
        if not request.replace:
            for old in callbacks_on(self.directory, (policy.scope,)):
                await self.access_calls.require_kept(
                    request, f"the callback of {resource.path!r}", _dropped(request.callback, old)
                )

        flags = [name for name in _FLAGS if getattr(callback, name)]
        policy.summary = ", ".join([callback.url, *flags])
        owner = self.owners.record(caller(), "callback", resource)
        policy.record = record_of(callback, request.secret, owner)
        loss = None if callback.authenticates else self._loss(resource)
        change = ChangeAccess(set_policy=policy)
        return (await self.access_calls.commit(request, context, change, loss))[0]

    async def RemoveCallback(
        self, request: callback_pb2.RemoveCallbackRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Removes a callback. Fails if there is none, so that a mistyped path is noticed."""
        resource = await self.guard.administered(caller(), request.path)
        policy = self._policy(resource, authenticates=False)
        change = ChangeAccess(set_policy=policy)
        return (await self.access_calls.commit(request, context, change, self._loss(resource)))[0]

    def _loss(self, resource: Resource) -> Loss | None:
        """Returns what the users of the path's login callback lose with it, if there is one."""
        if any(one.authenticates for one in callbacks_on(self.directory, resource.scopes[:1])):
            return Loss(resource.path, resource, paths=[resource.path])
        return None

    def _policy(self, resource: Resource, authenticates: bool) -> SetPolicy:
        scope = resource.scopes[0]
        former = callbacks_on(self.directory, (scope,))
        sees_tokens = authenticates or any(callback.authenticates for callback in former)
        if sees_tokens and not self.guard.may(caller(), "admin"):
            raise PermissionDenied("only an admin of '/' manages a callback that authenticates")
        return self.access_calls.conditional_policy_change(CALLBACK, scope)

    async def ListCallbacks(
        self, request: callback_pb2.ListCallbacksRequest, context: Context
    ) -> callback_pb2.ListCallbacksResponse:
        """Returns a page of callbacks, sorted by path."""
        resource = await self.guard.administered(caller(), request.path or "/")
        key = PageKey("callbacks", resource.path)
        after = key.key(request.page_token).decode(errors="replace")
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        rows = await self.directory.many_rows(
            access.policies_around,
            CALLBACK,
            resource.path,
            resource.scopes[:1],
            (after, ""),
            size + 1,
        )
        answer = callback_pb2.ListCallbacksResponse()
        for path, _name, record in rows[:size]:
            stored = StoredCallback.FromString(record)
            stored.callback.path = path
            if stored.owner:
                scope = path if path.endswith("/") else self.directory.resource(path).repository_id
                callback = Callback.of(PolicyRow(scope, "", record))
                stored.callback.owner = owner_name(stored.owner)
                stored.callback.problem = self.owners.why_stopped(callback)
            answer.callbacks.append(stored.callback)
        if len(rows) > size:
            answer.next_page_token = key.token(rows[size - 1][0].encode())
        return answer


def _checked(
    given: callback_pb2.Callback, scope: str, config: CallbacksSection
) -> callback_pb2.Callback:
    check_url(given.url, "check the signature of the requests instead")
    if urlsplit(given.url).scheme == "http" and not config.allow_http:
        raise InvalidArgument(
            "callbacks are called over https only",
            next_step="use https://, or ask the operator for callbacks.allow_http",
        )
    if given.authenticates and not scope.endswith("/"):
        raise InvalidArgument("a callback that authenticates needs a path with a slash at its end")
    for name in ("timeout_s", "remember_s"):
        if not 0 <= getattr(given, name) <= _SECONDS_MAX:
            raise InvalidArgument(f"{name} must be between 0 and {_SECONDS_MAX:g} s")
    return callback_pb2.Callback(
        url=given.url,
        timeout_s=given.timeout_s or _SECONDS,
        fail_open=given.fail_open,
        authenticates=given.authenticates,
        remember_s=given.remember_s or _SECONDS,
        renames=given.renames,
    )


def _dropped(given: callback_pb2.Callback, old: Callback) -> str:
    """Formats the old settings that a request omits, where the default would check less."""
    dropped = ["renames"] if old.renames and not given.renames else []
    # With fail_open, a change is accepted unchecked once the timeout has passed.
    if old.fail_open and given.fail_open and not given.timeout_s and old.timeout_s > _SECONDS:
        dropped.append(f"timeout_s {old.timeout_s:g}")
    authenticates = old.authenticates and given.authenticates
    if authenticates and not given.remember_s and old.remember_s < _SECONDS:
        dropped.append(f"remember_s {old.remember_s:g}")
    return ", ".join(dropped)
