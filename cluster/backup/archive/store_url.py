"""The URL of an archive. Importing this module does not load the object store's library."""

import dataclasses
import ipaddress
import os
import re
import sys
from pathlib import Path
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from quorepo.cluster.backup.archive.faults import ArchiveRefused
from quorepo.storage.errors import InvalidArgument

_BY_HOST = "virtual_hosted_style_request"
_CHECKSUMS = ("sha256", "crc64nvme", "none")
_OPTIONS = {
    "s3": ("endpoint", "region", _BY_HOST, "checksum_algorithm", "allow_http"),
    "gs": (),
    "az": ("account_name", "endpoint", "allow_http"),
}
_FORMS = "write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///FOLDER"
_NO_SECRETS = "credentials come from the environment, such as AWS_ACCESS_KEY_ID"


@dataclasses.dataclass(frozen=True, slots=True)
class StoreUrl:
    """The validated URL of an object store or a folder.

    It holds no secret, so logs and statuses may show it.
    """

    location: str  # without the options
    options: dict[str, str]
    folder: Path | None = None

    @classmethod
    def parse(cls, text: str) -> StoreUrl:
        """Parses a URL or an absolute path. Raises InvalidArgument, which never quotes a value."""
        text = text.strip()
        try:
            url = urlsplit(Path(text).absolute().as_uri() if text.startswith("/") else text)
            options = dict(parse_qsl(url.query, keep_blank_values=True))
            endpoint = urlsplit(options.get("endpoint", ""))
        except ValueError:
            raise InvalidArgument("the archive's URL is malformed", next_step=_FORMS) from None

        _refuse_secrets(text, url.scheme, options)

        folder = _folder_of(url)
        if folder is not None:
            return cls(folder.as_uri(), {}, folder)

        if url.scheme not in _OPTIONS or not url.netloc:
            raise InvalidArgument("the archive's URL names no known store", next_step=_FORMS)
        if "endpoint" in options and endpoint.scheme not in ("http", "https"):
            raise InvalidArgument("the archive's endpoint must begin with https://")
        if options.get("checksum_algorithm", "none").lower() not in _CHECKSUMS:
            raise InvalidArgument(f"checksum_algorithm must be one of: {', '.join(_CHECKSUMS)}")

        parsed = cls(f"{url.scheme}://{url.netloc}{url.path.rstrip('/')}", options)
        if endpoint.scheme == "http" and not parsed.allows_http:
            raise InvalidArgument(
                "the archive's endpoint is on another machine and has no TLS",
                next_step="use https, or add allow_http=true to the URL",
            )
        return parsed

    @property
    def allows_http(self) -> bool:
        """Whether plain HTTP is allowed: only to this machine, unless the URL sets allow_http."""
        if self.options.get("allow_http", "").lower() == "true":
            return True
        host = urlsplit(self._endpoint).hostname or ""
        try:
            return host == "localhost" or ipaddress.ip_address(host).is_loopback
        except ValueError:
            return False

    @property
    def _endpoint(self) -> str:
        names = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
        return next(filter(None, (self.options.get("endpoint"), *map(os.environ.get, names))), "")

    def library_options(self) -> dict[str, str]:
        """Returns the options for the object store library (obstore), set so that environment
        variables cannot override the URL's endpoint.

        Raises ArchiveRefused if obstore would drop the bucket's name.
        """
        options = {key: value for key, value in self.options.items() if key != "allow_http"}
        if not self.location.startswith("s3:"):
            return options
        if "endpoint" in options:  # AWS_ENDPOINT_URL_S3 beats the plain option
            options["aws_endpoint_url_s3"] = options["endpoint"]
        # A bucket with Object Lock refuses a write without a checksum.
        default = os.environ.get("AWS_CHECKSUM_ALGORITHM", "sha256")
        if (checksum := options.pop("checksum_algorithm", default).lower()) != "none":
            options["checksum_algorithm"] = checksum
        by_host = options.get(_BY_HOST, os.environ.get(f"AWS_{_BY_HOST.upper()}", ""))
        if self._endpoint and by_host.lower() in ("1", "true", "on", "yes", "y"):
            bucket, endpoint = urlsplit(self.location).netloc, urlsplit(self._endpoint)
            is_in_host = f"{endpoint.hostname}.".startswith(f"{bucket}.")
            if not is_in_host and endpoint.path.strip("/") != bucket:
                raise ArchiveRefused(
                    f"cannot open {self.location}",
                    f"with {_BY_HOST}, the endpoint must name the bucket",
                    f"write endpoint=https://BUCKET.HOST, or {_BY_HOST}=false",
                )
        return options


def _refuse_secrets(text: str, scheme: str, options: dict[str, str]) -> None:
    """Raises InvalidArgument for a user or an unknown option, since either may hold a secret."""
    # The whole text is searched, because a slash in a secret moves the "@" into the URL's path.
    if "@" in text and scheme != "file":
        raise InvalidArgument("the archive's URL names a user", next_step=_NO_SECRETS)

    known = _OPTIONS.get(scheme, ())
    if unknown := sorted(set(options) - set(known)):
        raise InvalidArgument(
            f"the archive's URL has the unknown option {unknown[0]!r}",
            next_step=f"its options are: {', '.join(known) or 'none'}; {_NO_SECRETS}",
        )


def _folder_of(url: SplitResult) -> Path | None:
    """Returns the folder of a file URL that this platform can open, or None for any other URL."""
    if url.scheme != "file":
        return None

    is_local = url.netloc in ("", "localhost")
    if sys.platform == "win32":  # with a drive, or on a file server
        server = "" if is_local else f"//{url.netloc}"
        return Path(server + re.sub(r"^/(?=\w:)", "", unquote(url.path))).absolute()
    if is_local and url.path.startswith("/"):
        return Path(unquote(url.path))
    return None
