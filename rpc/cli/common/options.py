"""The global options, accepted before or after a subcommand, and the settings they resolve to.

`quorepo --endpoint E status` and `quorepo status --endpoint E` are the same; the later option wins,
then the environment, then the context, then the default. A context's token goes to the endpoints of
that context only, unless it was named with --context.
"""

import dataclasses
import functools
import os
import uuid
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.saved_login import LoginError, current_token, is_login
from quorepo.rpc.cli.common.unit_options import TIMEOUT
from quorepo.rpc.common.endpoints import DEFAULT_ENDPOINT, needs_tls, parse_endpoint
from quorepo.rpc.node.default_paths import DEFAULT_CONFIG
from quorepo.storage.text_files import UndecodableText, decode_text

if TYPE_CHECKING:
    from quorepo.rpc.cli.common.context_file import Context

OUTPUT_FORMATS = ("table", "json", "yaml")
_DEFAULT_TIMEOUT_S = 15.0

# The function gets `request_id: str | None`.
request_id_option = click.option(
    "--request-id",
    type=click.UUID,
    callback=lambda _context, _parameter, value: value and str(value),
    help="Retry an earlier request whose outcome is unknown (a UUID).",
)


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    """A command's connection and output settings. They never hold the token itself."""

    endpoints: tuple[str, ...]  # HOST:PORT, tried in turn
    token_file: str | None
    ca_file: str | None
    output: str  # one of OUTPUT_FORMATS, or of what the command has besides
    timeout_s: float
    cluster: str = ""  # name of the context in use; empty: none

    @property
    def endpoint(self) -> str:
        """The endpoints joined with commas, for messages."""
        return ", ".join(self.endpoints)

    def token(self) -> str:
        """Returns the access token. That of a login is refreshed when due.

        Raises:
            Failure: there is none, or its file can't be read.
        """
        if self.token_file is None:
            token = os.environ.get("QUOREPO_TOKEN", "").strip()
        else:
            token = _read_token(self.token_file)

        if not token or not token.isascii() or not token.isprintable():
            raise Failure(
                "the access token contains invalid characters" if token else "no access token",
                conclusion="nothing was tried",
                next_step="export QUOREPO_TOKEN=…, pass --token-file FILE, or name a cluster with "
                "--context (quorepo context list); or run quorepo login URL",
                exit_code=EXIT_USAGE,
            )
        return token

    def ca_pem(self) -> bytes | None:
        """Returns the CA certificates to connect with; None for a connection without TLS.

        Raises:
            Failure: the file can't be read.
        """
        from quorepo.rpc.common.client_tls import read_ca_file

        if self.ca_file is None:
            return None
        try:
            return read_ca_file(Path(self.ca_file))
        except ValueError as error:
            raise Failure(
                f"{error}; nothing was tried",
                next_step="pass --ca-file FILE, or correct the context: quorepo context add",
                exit_code=EXIT_USAGE,
            ) from error


def _read_token(token_file: str) -> str:
    """Returns the token in a saved login or in a plain file. Raises Failure."""
    if is_login(token_file):
        try:
            return current_token(Path(token_file))
        except LoginError as error:
            raise Failure(str(error)) from error

    try:
        return decode_text(Path(token_file).read_bytes()).strip()
    except (OSError, UndecodableText) as error:
        why = error if isinstance(error, OSError) else f"it {error}"
        raise Failure(
            f"cannot read the token file {token_file!r}: {why}",
            conclusion="nothing was tried",
            next_step="pass --token-file FILE, or correct the context: quorepo context add",
            exit_code=EXIT_USAGE,
        ) from error


def config_option(*, required: bool = True) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Adds `--config`, a node's configuration file. The command gets `config`, which is None if it
    is neither given nor `required`."""
    return click.option(
        "--config",
        metavar="FILE",
        default=DEFAULT_CONFIG if required else None,
        show_default=required,
        envvar="QUOREPO_CONFIG",
        help="The node's configuration, a TOML file; or QUOREPO_CONFIG.",
    )


def output_option(
    function: Callable[..., Any], formats: Sequence[str] = OUTPUT_FORMATS
) -> Callable[..., Any]:
    """Adds `-o` to a subcommand, which gets `output`, one of `formats`."""

    @click.option(
        "-o",
        "--output",
        type=click.Choice(formats),
        help="Output format.  [default: table]",
    )
    @click.pass_context
    @functools.wraps(function)
    def wrapper(context: click.Context, /, *args: Any, output: str | None, **kwargs: Any) -> Any:
        before = context.obj or {}
        return function(*args, output=output or before.get("output") or "table", **kwargs)

    return wrapper


def common_options(
    function: Callable[..., Any], formats: Sequence[str] = OUTPUT_FORMATS
) -> Callable[..., Any]:
    """Adds the options that all client commands share; the command gets `settings`."""

    @click.option("--context", "cluster", metavar="NAME", help="The context to use.")
    @click.option(
        "--endpoint",
        "endpoints",
        metavar="HOST:PORT",
        multiple=True,
        help="A node's gRPC API. Repeat it to try several nodes in turn.",
    )
    @click.option("--token-file", type=click.Path(dir_okay=False), help="Access token file.")
    @click.option("--ca-file", type=click.Path(dir_okay=False), help="CA certificates: use TLS.")
    @click.option(
        "--timeout",
        "timeout_s",
        type=TIMEOUT,
        default=f"{_DEFAULT_TIMEOUT_S:g}s",
        show_default=True,
        help="How long to wait for an answer.",
    )
    @functools.partial(output_option, formats=formats)
    @click.pass_context
    @functools.wraps(function)
    def wrapper(
        context: click.Context,
        /,
        *args: Any,
        cluster: str | None,
        endpoints: tuple[str, ...],
        token_file: str | None,
        ca_file: str | None,
        timeout_s: float,
        output: str,
        **kwargs: Any,
    ) -> Any:
        given = {
            "cluster": cluster,
            "endpoints": endpoints,
            "token_file": token_file,
            "ca_file": ca_file,
        }
        merged = {key: given[key] or (context.obj or {}).get(key) for key in given}
        settings = resolve_settings(merged, output=output, timeout_s=timeout_s)
        return function(*args, settings=settings, **kwargs)

    return wrapper


def addresses(endpoints: Iterable[str]) -> tuple[str, ...]:
    """Normalizes the user's endpoints to `HOST:PORT`, without duplicates.

    Raises:
        Failure: an endpoint is not valid.
    """
    try:
        return tuple(dict.fromkeys(parse_endpoint(endpoint) for endpoint in endpoints))
    except ValueError as error:
        raise Failure(
            f"{error}; nothing was tried",
            next_step="give the address of a node's gRPC API: listen.grpc in its configuration",
            exit_code=EXIT_USAGE,
        ) from error


def resolve_settings(
    given: dict[str, Any], *, output: str = "table", timeout_s: float = _DEFAULT_TIMEOUT_S
) -> Settings:
    """Builds a command's connection settings from its options, the environment, the saved cluster
    connection and the defaults, in this order of precedence.

    Args:
        given: `cluster`, `endpoints`, `token_file` and `ca_file` of the command line, or nothing.

    Raises:
        Failure: the context that was named is not there, or the file of contexts is not usable.
    """
    written = _written_endpoints(given)
    wants_tls = any(needs_tls(endpoint) for endpoint in written)
    endpoints = addresses(written)
    context = _choose_context(given, endpoints)

    context_ca = context.ca_file if context else None
    ca_file = given.get("ca_file") or os.environ.get("QUOREPO_CA_FILE") or context_ca
    if wants_tls and not ca_file:
        raise Failure(
            "an https:// endpoint needs TLS, and there is no CA file; nothing was tried",
            next_step="pass --ca-file FILE with the CA certificates of the cluster",
            exit_code=EXIT_USAGE,
        )

    return Settings(
        endpoints=endpoints or (context.endpoints if context else (DEFAULT_ENDPOINT,)),
        token_file=given.get("token_file") or _context_token_file(given, context),
        ca_file=ca_file,
        output=output,
        timeout_s=timeout_s,
        cluster=context.name if context else "",
    )


def _written_endpoints(given: dict[str, Any]) -> tuple[str, ...]:
    """Returns the endpoints of --endpoint or else QUOREPO_ENDPOINT, as the user wrote them."""
    if given.get("endpoints"):
        return tuple(given["endpoints"])
    if given.get("cluster"):  # --context is an option, so it wins over the environment
        return ()

    listed = os.environ.get("QUOREPO_ENDPOINT", "").split(",")
    return tuple(entry.strip() for entry in listed if entry.strip())


def _choose_context(given: dict[str, Any], endpoints: tuple[str, ...]) -> Context | None:
    """Returns the context that supplies the missing settings, if any. Raises Failure."""
    from quorepo.rpc.cli.common.context_file import load_contexts

    if given.get("cluster"):  # --context
        return load_contexts().get(given["cluster"])

    name = os.environ.get("QUOREPO_CONTEXT")
    if not name and endpoints and _has_credentials(given):
        return None  # the nodes and the token are given, so the file of contexts is not read
    contexts = load_contexts()
    context = contexts.get(name) if name else contexts.current_context()

    # Without --context, a context's token must not be sent to other nodes than its own.
    if context is not None and not set(endpoints) <= set(context.endpoints):
        return None
    return context


def _context_token_file(given: dict[str, Any], context: Context | None) -> str | None:
    """Returns the context's token file. QUOREPO_TOKEN overrides it, unless --context is given."""
    if context is None:
        return None
    if os.environ.get("QUOREPO_TOKEN") and not given.get("cluster"):
        return None
    return context.token_file


def _has_credentials(given: dict[str, Any]) -> bool:
    return bool(given.get("token_file") or os.environ.get("QUOREPO_TOKEN"))


def request_id_bytes(request_id: str | None) -> bytes:
    """Converts the UUID of `--request-id` to bytes for a membership request; empty without one.

    If it is empty, the client makes an id.
    """
    return uuid.UUID(request_id).bytes if request_id else b""
