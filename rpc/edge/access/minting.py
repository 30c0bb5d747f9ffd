"""Tokens that the cluster signs for a caller. They open no more than the caller may."""

from __future__ import annotations

import dataclasses
from urllib.parse import quote

from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import HEADER_CHARACTERS_MAX, Logins
from quorepo.rpc.edge.access.signed_tokens import Minted, Reach, sign
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Identity, Place
from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.errors import InvalidArgument
from quorepo.v1 import access_pb2

_TTL_S = 3600
_TTL_S_MAX = 100 * 366 * 86_400
_NAME_CHARACTERS_MAX = 255
_TOKEN_CHARACTERS_MAX = HEADER_CHARACTERS_MAX * 3 // 4 - 100  # in base64, beside a user name


@dataclasses.dataclass(frozen=True, slots=True)
class Minting:
    """A token that is ready to be signed. `Minter.prepare` does all that can fail, so that a call
    can create a repository between the two steps."""

    claims: Minted
    key: bytes = dataclasses.field(repr=False)
    writes: bool
    base_url: str

    def token(self, place: Place) -> access_pb2.MintedToken:
        """The token for a repository, by its id, or for all repositories below a path."""
        answer = access_pb2.MintedToken()
        if place.path.endswith("/"):
            reach = Reach(
                repositories=(place.path,),
                operations=("write", "create") if self.writes else ("read",),
            )
        else:
            reach = Reach(
                repository_ids=(place.repository_id,),
                operations=("write",) if self.writes else ("read",),
            )
            answer.url = f"{self.base_url.rstrip('/')}/{quote(place.path)}.git"
        claims = self.claims.model_copy(update={"reach": (*self.claims.reach, reach)})
        answer.token = sign(claims, self.key)
        answer.expire_time.FromSeconds(claims.exp)
        return answer


class Minter:
    """Checks a request for a token, and finds the cluster's key."""

    def __init__(
        self,
        access_changes: AccessChanges,
        directory: Directory,
        guard: Guard,
        logins: Logins,
        advertise: AdvertiseSection,
    ) -> None:
        self._access_changes = access_changes
        self._directory = directory
        self._guard = guard
        self._logins = logins
        self._advertise = advertise

    async def prepare(
        self, maker: Identity, place: Place, options: access_pb2.MintOptions
    ) -> Minting:
        """Raises InvalidArgument, MembersTooOld, and what `Guard.require` raises."""
        self._guard.require(maker, "write" if options.write else "read", place)
        name = options.as_name
        if len(name) > _NAME_CHARACTERS_MAX or not name.isprintable():
            raise InvalidArgument(
                f"as_name must be at most {_NAME_CHARACTERS_MAX} printable characters"
            )
        ttl_s = checked_ttl_s(options.ttl_s, _TTL_S)
        key = await self._access_changes.signing_key()
        exp = int(self._directory.now_ms() / 1000 + ttl_s) + 1
        if maker.expires_ms:
            exp = min(exp, maker.expires_ms // 1000)
        actor = f"{maker.user}:{name}" if name else maker.user
        claims = self._logins.as_maker(maker).model_copy(update={"sub": actor, "exp": exp})
        minting = Minting(claims, key, options.write, self._advertise.base_url)
        if len(minting.token(Place(place.path, new_repository_id())).token) > _TOKEN_CHARACTERS_MAX:
            raise InvalidArgument(
                "the token would be too long for an HTTP header, since it holds all of its makers",
                next_step="mint it with a user's token, or with a shorter token",
            )
        return minting


def checked_ttl_s(asked_s: float, default_s: float) -> float:
    """The life of a token. Raises InvalidArgument."""
    if not 0 <= asked_s <= _TTL_S_MAX:
        raise InvalidArgument(f"a token lives between 0 s and 100 years, not {asked_s:g} s")
    return asked_s or default_s
