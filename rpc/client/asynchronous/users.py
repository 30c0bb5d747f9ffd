"""`client.users`: users, their tokens and SSH keys, and groups."""

import dataclasses
import re

from google.protobuf.message import Message

from quorepo.rpc.client import codecs
from quorepo.rpc.client.access_arguments import lifetime_s, role_value, user_public_key
from quorepo.rpc.client.access_types import AccessChange, NewCredential, User, UserGroup
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.errors import InvalidArgument, OutcomeUnknown
from quorepo.rpc.client.literals import Role
from quorepo.rpc.common.tokens import TOKEN_PREFIX, new_token, token_digest
from quorepo.v1 import access_pb2
from quorepo.v1 import user_pb2 as pb


class Users:
    """The client's methods for users, their tokens and keys, and groups.

    They call UserService. All raise `quorepo.errors.ApiError`.

    They need an admin of `/`, but users may `get` themselves and manage their own tokens and keys.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._unconfirmed_tokens: dict[tuple[str, str], str] = {}  # by request id and user

    async def add(
        self,
        user: str,
        *,
        role: Role | None = None,
        label: str = "",
        ttl_s: float | None = None,
        never_expires: bool = False,
        token: str | None = None,
        inherit: bool = False,
        request_id: str | None = None,
    ) -> NewCredential:
        """Adds a user with a first token (see `create_token`). `role` is a grant on `/`.

        Args:
            token: for a caller that stores the token first: `quorepo_` and 48 random hex digits.
            inherit: needed if rules or LFS locks still name a removed user of this name.

        Raises:
            AlreadyExists
        """
        token = token and token.strip()
        if token is not None and not re.fullmatch(TOKEN_PREFIX + "[0-9a-f]{48}", token):
            raise InvalidArgument.unsent(f"a token is {TOKEN_PREFIX} and 48 random hex digits")
        request = pb.AddUserRequest(
            request_id=codecs.request_uuid(request_id),
            user=user,
            role=access_pb2.ROLE_UNSPECIFIED if role is None else role_value(role),
            token=_token_options(label, ttl_s, never_expires),
            inherit=inherit,
        )
        return await self._with_new_token(request, token)

    async def get(self, user: str) -> User:
        """Returns one user, with groups, tokens and keys.

        Raises:
            NotFound
        """
        request = pb.GetUserRequest(user=user)
        return from_message(User, await self._calls.unary(request))

    def list(self, *, group: str = "", page_size: int = 1000) -> Listing[User]:
        """Lists all users or a group's members, sorted by name and without tokens and keys."""
        call = PagedCall(
            self._calls,
            pb.ListUsersResponse,
            lambda: pb.ListUsersRequest(group=group, page_size=page_size),
            lambda answer: (from_message(User, user) for user in answer.users),
        )
        return Listing(call)

    def expiring(self, within_s: float = 14 * 86_400, *, page_size: int = 100) -> Listing[User]:
        """Lists the enabled users with tokens or keys that expire within this time.

        Each has only those tokens and keys.
        """
        if not within_s > 0:
            raise InvalidArgument.unsent("the time to look ahead must be above 0")
        call = PagedCall(
            self._calls,
            pb.ListUsersResponse,
            lambda: pb.ListUsersRequest(expiring_within_s=within_s, page_size=page_size),
            lambda answer: (from_message(User, user) for user in answer.users),
        )
        return Listing(call)

    async def disable(self, user: str, *, request_id: str | None = None) -> AccessChange:
        """Blocks a user's access. Tokens, keys and grants stay."""
        request = pb.DisableUserRequest(request_id=codecs.request_uuid(request_id), user=user)
        return await self._change(request)

    async def enable(self, user: str, *, request_id: str | None = None) -> AccessChange:
        """Re-enables a disabled user."""
        request = pb.DisableUserRequest(
            request_id=codecs.request_uuid(request_id), user=user, enable=True
        )
        return await self._change(request)

    async def remove(self, user: str, *, request_id: str | None = None) -> AccessChange:
        """Removes a user with all tokens, keys, grants and group memberships."""
        request = pb.RemoveUserRequest(request_id=codecs.request_uuid(request_id), user=user)
        return await self._change(request)

    async def create_token(
        self,
        user: str,
        *,
        label: str = "",
        ttl_s: float | None = None,
        never_expires: bool = False,
        request_id: str | None = None,
    ) -> NewCredential:
        """Creates another token for a user. This client makes it and sends only its digest.

        Args:
            ttl_s: None: a year.

        Raises:
            OutcomeUnknown: repeat the call on this client, which keeps the token until then.
            AppliedBefore: the request was done before, and this client does not have its token.
        """
        request = pb.CreateTokenRequest(
            request_id=codecs.request_uuid(request_id),
            user=user,
            token=_token_options(label, ttl_s, never_expires),
        )
        return await self._with_new_token(request)

    async def revoke_token(
        self, user: str, token_id: str, *, request_id: str | None = None
    ) -> AccessChange:
        """Revokes a token and the tokens minted with it, and closes their connections."""
        request = pb.RevokeTokenRequest(
            request_id=codecs.request_uuid(request_id), user=user, id=token_id
        )
        return await self._change(request)

    async def add_key(
        self, user: str, public_key: str | bytes, *, label: str = "", request_id: str | None = None
    ) -> NewCredential:
        """Adds a user's SSH key, or an armored OpenPGP key for signed commits.

        Args:
            public_key: the content of a file such as ~/.ssh/id_ed25519.pub.
            label: empty: the key's comment.

        Raises:
            AlreadyExists: a user has this key, unless that updates this user's OpenPGP key, or
                renews an SSH key that has expired or expires soon.
        """
        request = pb.AddKeyRequest(
            request_id=codecs.request_uuid(request_id),
            user=user,
            public_key=user_public_key(public_key),
            label=label,
        )
        answer: pb.NewCredential = await self._calls.unary(request)
        return from_message(NewCredential, answer)

    async def remove_key(
        self, user: str, key_id: str, *, request_id: str | None = None
    ) -> AccessChange:
        """Removes an SSH key, and closes its connections. `key_id` may also be its fingerprint."""
        request = pb.RemoveKeyRequest(
            request_id=codecs.request_uuid(request_id), user=user, id=key_id
        )
        return await self._change(request)

    async def add_to_group(
        self, group: str, user: str, *, request_id: str | None = None
    ) -> AccessChange:
        """Adds a user to a group, which exists while it has members. Its `@` is optional here."""
        request = pb.SetGroupMemberRequest(
            request_id=codecs.request_uuid(request_id), group=group, user=user
        )
        return await self._change(request)

    async def remove_from_group(
        self, group: str, user: str, *, request_id: str | None = None
    ) -> AccessChange:
        """Removes a user from a group. The group's grants stay, even without members."""
        request = pb.SetGroupMemberRequest(
            request_id=codecs.request_uuid(request_id), group=group, user=user, remove=True
        )
        return await self._change(request)

    def groups(self, *, page_size: int = 1000) -> Listing[UserGroup]:
        """Lists the groups, sorted by name."""
        call = PagedCall(
            self._calls,
            pb.ListGroupsResponse,
            lambda: pb.ListGroupsRequest(page_size=page_size),
            lambda answer: (from_message(UserGroup, group) for group in answer.groups),
        )
        return Listing(call)

    async def _with_new_token(
        self, request: pb.AddUserRequest | pb.CreateTokenRequest, token: str | None = None
    ) -> NewCredential:
        """Generates a token locally and sends only its digest, because a token that the node
        generated would be lost if the response were.
        """
        key = (request.request_id, request.user)
        token = token or self._unconfirmed_tokens.get(key) or new_token()
        request.token.sha256 = token_digest(token)
        try:
            answer: pb.NewCredential = await self._calls.unary(request)
        except OutcomeUnknown:
            self._unconfirmed_tokens[key] = token
            raise
        self._unconfirmed_tokens.pop(key, None)
        return dataclasses.replace(from_message(NewCredential, answer), token=token)

    async def _change(self, request: Message) -> AccessChange:
        answer: access_pb2.AccessChange = await self._calls.unary(request)
        return from_message(AccessChange, answer)


def _token_options(label: str, ttl_s: float | None, never_expires: bool) -> pb.TokenOptions:
    return pb.TokenOptions(label=label, ttl_s=lifetime_s(ttl_s), never_expires=never_expires)
