"""Validates the token issuer in a request, and fills in its defaults. Uses no network."""

from urllib.parse import urlsplit

from quorepo.rpc.edge.access.key_sets import keys_of
from quorepo.rpc.edge.access.minting import checked_ttl_s
from quorepo.rpc.edge.access.signed_tokens import OPERATIONS, checked_operations, public_key
from quorepo.rpc.edge.request.rights import checked_name, normalize_scope
from quorepo.storage.errors import InvalidArgument
from quorepo.v1 import access_pb2

_ISSUED_LIFE_S = 86_400
_URL_CHARACTERS_MAX = 1000
_SETTING_CHARACTERS_MAX = 255
_SCOPES = "openid profile email offline_access"


def checked_issuer(request: access_pb2.AddIssuerRequest) -> access_pb2.Issuer:
    """Validates the token issuer in a request and fills in defaults, without downloading its public
    keys. Raises InvalidArgument.
    """
    given = request.issuer
    if given.bindings:
        raise InvalidArgument("bindings are set one by one, with SetBinding")
    if not given.url and (request.jwks or given.discovers):
        raise InvalidArgument("only an issuer with a URL takes its keys from a JWKS")
    if not given.url and not (given.public_keys and given.below):
        raise InvalidArgument("an issuer needs a public key, and a path that its tokens stay below")
    for pem in given.public_keys:
        public_key(pem)

    issuer = access_pb2.Issuer(
        name=checked_name(given.name, "an issuer"),
        public_keys=given.public_keys,
        audience=given.audience,
        life_max_s=checked_ttl_s(given.life_max_s, _ISSUED_LIFE_S),
    )

    # Without a URL, tokens name their own rights, within the issuer's paths and operations.
    if not given.url:
        issuer.below[:] = [normalize_scope(path).removesuffix("/") + "/" for path in given.below]
        issuer.operations[:] = checked_operations(given.operations) or OPERATIONS
        return issuer

    if given.below or given.operations:
        raise InvalidArgument(
            "an issuer with a URL takes no paths or operations: its bindings give them",
            next_step="add it without them, then run quorepo access issuer bind",
        )
    issuer.url = _checked_url(given.url)
    if request.jwks:
        issuer.public_keys.extend(keys_of(request.jwks.encode()))
    issuer.discovers = given.discovers or not issuer.public_keys
    return issuer


def keep_omitted_settings(
    issuer: access_pb2.Issuer, given: access_pb2.Issuer, old: access_pb2.Issuer
) -> None:
    """Carries over the old audience and token lifetime of an issuer with a URL, unless the request
    sets them.

    Such an issuer is replaced for each new key.
    """
    if issuer.url:
        issuer.audience = given.audience or old.audience
        issuer.life_max_s = issuer.life_max_s if given.life_max_s else old.life_max_s


def set_login(issuer: access_pb2.Issuer, given: access_pb2.Issuer, old: access_pb2.Issuer) -> None:
    """Sets an issuer's single sign-on settings from the request, or else from the old issuer.
    Raises InvalidArgument.
    """
    for name in ("client_id", "scopes", "name_claim"):
        source = given if given.HasField(name) else old  # a given empty value clears the setting
        value = getattr(source, name).strip()
        if not value:
            continue
        if not issuer.url:
            raise InvalidArgument(f"only an issuer with a URL takes {name}")
        if len(value) > _SETTING_CHARACTERS_MAX or not value.isprintable():
            raise InvalidArgument(
                f"{name} may have at most {_SETTING_CHARACTERS_MAX} characters, all printable"
            )
        setattr(issuer, name, value)

    # Without a client id there is no single sign-on, so the old scopes are dropped too.
    if not issuer.client_id:
        if given.scopes:
            raise InvalidArgument("scopes need a client id")
        issuer.ClearField("scopes")
        return

    issuer.scopes = issuer.scopes or _SCOPES
    if "openid" not in issuer.scopes.split():
        raise InvalidArgument("the scopes must include openid, and be separated by spaces")

    issuer.audience = issuer.audience or issuer.client_id
    if issuer.audience != issuer.client_id:
        raise InvalidArgument(
            f"the audience is {issuer.audience!r}, but an ID token's audience is the client id",
            next_step="set both to the client id; tokens for another audience are then refused",
        )


def dropped_limits(
    issuer: access_pb2.Issuer, given: access_pb2.Issuer, old: access_pb2.Issuer
) -> str:
    """Describes the issuer's old restrictions that a request omits, where the default would be more
    permissive; empty if there are none.
    """
    dropped = []
    if not given.audience and issuer.audience != old.audience:
        dropped.append(f"audience {old.audience!r}")
    if not given.life_max_s and issuer.life_max_s > old.life_max_s:
        dropped.append(f"life_max_s {old.life_max_s:g}")
    if not given.operations and set(issuer.operations).difference(old.operations):
        dropped.append(f"operations {' '.join(old.operations)}")
    return ", ".join(dropped)


def omitted_setting_warnings(
    issuer: access_pb2.Issuer, given: access_pb2.Issuer, old: access_pb2.Issuer
) -> list[str]:
    """Returns a warning for each setting of an issuer that a replacement changes although the
    request omits it.
    """
    return [
        f"{name} was not given, and changed from {getattr(old, name)} to {getattr(issuer, name)}"
        for name in ("life_max_s", "discovers")
        if not getattr(given, name) and getattr(issuer, name) not in (getattr(old, name), False)
    ]


def narrowed_paths(issuer: access_pb2.Issuer, old: access_pb2.Issuer) -> list[str]:
    """Returns the paths on which an issuer's tokens lose permissions when `issuer` replaces its
    `old` settings; all its old paths if it loses an operation.
    """
    if set(old.operations).difference(issuer.operations):
        return list(old.below)
    return [path for path in old.below if path not in issuer.below]


def _checked_url(url: str) -> str:
    is_plain = url.isascii() and url.isprintable() and set(url).isdisjoint(" @?#\\")
    try:
        parts = urlsplit(url)
        is_whole = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_whole = False
    if not (is_plain and is_whole and len(url) <= _URL_CHARACTERS_MAX):
        raise InvalidArgument(  # not quoted, because it may hold a password
            "the issuer's URL must be https://HOST[:PORT][/PATH], without a user or a query",
            next_step="use the claim 'iss' of its tokens",
        )
    return url
