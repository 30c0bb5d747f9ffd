"""Validates the URL of another server that a node is to call, such as a callback's receiver."""

from urllib.parse import urlsplit

from quorepo.storage.errors import InvalidArgument

_URL_CHARACTERS_MAX = 2048


def check_url(url: str, instead_of_password: str) -> None:
    """Raises InvalidArgument unless this is an HTTP(S) URL without user, password or query."""
    if len(url) > _URL_CHARACTERS_MAX or not url.isascii():
        raise InvalidArgument(f"url must be at most {_URL_CHARACTERS_MAX} ASCII characters")
    try:
        parts = urlsplit(url)
        _port = parts.port
    except ValueError:  # which may quote a password
        why = "it seems to hold a password" if "@" in url else "its host or its port is wrong"
        advice = instead_of_password if "@" in url else ""
        raise InvalidArgument(f"url can't be read: {why}", next_step=advice) from None
    if not url.isprintable() or " " in url or "\\" in url:
        raise InvalidArgument("url has a character that is not allowed in a URL")
    if parts.scheme not in ("https", "http") or not parts.hostname:
        raise InvalidArgument("url must begin with https:// or http:// and a host")
    if parts.username is not None or parts.password is not None:
        raise InvalidArgument("url holds a user or a password", next_step=instead_of_password)
    if parts.query or parts.fragment:
        raise InvalidArgument("url must not have a query or a fragment")
