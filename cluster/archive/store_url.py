"""The URL of an archive. Importing this module does not load the object store's library."""

from __future__ import annotations

import dataclasses
import ipaddress
import os
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from quorepo.storage.errors import InvalidArgument

__all__ = ["StoreUrl"]

_OPTIONS = {
    "s3": ("endpoint", "region", "virtual_hosted_style_request", "allow_http"),
    "gs": (),
    "az": ("account_name", "endpoint", "allow_http"),
}
_FORMS = "write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///FOLDER"
_NO_SECRETS = "credentials come from the environment, such as AWS_ACCESS_KEY_ID"


@dataclasses.dataclass(frozen=True, slots=True)
class StoreUrl:
    """A checked URL. It holds no secret, so logs and statuses may show it."""

    location: str  # without the options
    options: dict[str, str]
    folder: Path | None = None

    @classmethod
    def parse(cls, text: str) -> StoreUrl:
        """Also takes an absolute path. Raises InvalidArgument, which never quotes a value."""
        text = text.strip()
        try:
            url = urlsplit(Path(text).as_uri() if text.startswith("/") else text)
            options = dict(parse_qsl(url.query, keep_blank_values=True))
            endpoint = urlsplit(options.get("endpoint", ""))
        except ValueError:
            raise InvalidArgument("the archive's URL is malformed", next_step=_FORMS) from None
        if "@" in text and url.scheme != "file":  # a secret may contain a slash
            raise InvalidArgument("the archive's URL names a user", next_step=_NO_SECRETS)
        known = _OPTIONS.get(url.scheme, ())
        if unknown := sorted(set(options) - set(known)):
            raise InvalidArgument(
                f"the archive's URL has the unknown option {unknown[0]!r}",
                next_step=f"its options are: {', '.join(known) or 'none'}; {_NO_SECRETS}",
            )
        if url.scheme == "file" and url.netloc in ("", "localhost") and url.path.startswith("/"):
            folder = Path(unquote(url.path))
            return cls(folder.as_uri(), {}, folder)
        if url.scheme not in _OPTIONS or not url.netloc:
            raise InvalidArgument("the archive's URL names no known store", next_step=_FORMS)
        if "endpoint" in options and endpoint.scheme not in ("http", "https"):
            raise InvalidArgument("the archive's endpoint must begin with https://")
        parsed = cls(f"{url.scheme}://{url.netloc}{url.path.rstrip('/')}", options)
        if endpoint.scheme == "http" and not parsed.allows_http:
            raise InvalidArgument(
                "the archive's endpoint is on another machine and has no TLS",
                next_step="use https, or add allow_http=true to the URL",
            )
        return parsed

    @property
    def allows_http(self) -> bool:
        """Plain HTTP stays on this machine, unless the URL allows more."""
        if self.options.get("allow_http", "").lower() == "true":
            return True
        default = os.environ.get("AWS_ENDPOINT_URL") or os.environ.get("AWS_ENDPOINT", "")
        host = urlsplit(self.options.get("endpoint", default)).hostname or ""
        try:
            return host == "localhost" or ipaddress.ip_address(host).is_loopback
        except ValueError:
            return False
