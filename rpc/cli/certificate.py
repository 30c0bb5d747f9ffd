"""`quorepo certificate`: shows, renews and issues certificates. Works on files alone."""

import datetime
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import config_option, output_option
from quorepo.rpc.cli.common.output import emit, emit_done, print_table
from quorepo.rpc.cli.common.platforms import require_linux
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.rpc.common.units import DAY_S

if TYPE_CHECKING:
    from quorepo.rpc.node.certificate_files import DescribedCertificate


@click.group("certificate", cls=CommandGroup)
def command() -> None:
    """Show, renew and issue the certificates that a node presents to other nodes and clients.

    Run it on the node's machine, as the user that the node runs as: it reads and writes files.

    \b
    Examples:
      quorepo certificate show
      quorepo certificate renew
    """


@command.command("show")
@config_option()
@output_option
@click.pass_context
def show(context: click.Context, /, config: str, output: str) -> None:
    """Shows the certificates of a node. Exit code 6 when a certificate expires within 30 days.

    \b
    Example:
      quorepo certificate show -o json
    """
    from quorepo.rpc.node.certificate_files import described_certificates

    with _as_failure():
        found = described_certificates(_loaded(config), _now())
    documents: list[dict[str, Any]] = [
        {
            "use": one.use,
            "file": one.file or None,
            "names": list(one.names),
            "issuer": one.issuer or None,
            "expires": None if one.expires_at is None else f"{one.expires_at:%Y-%m-%dT%H:%M:%SZ}",
            "days_left": one.days_left,
            "fingerprint": one.fingerprint or None,
        }
        for one in found
    ]
    emit(documents, output, lambda: _print_certificates(documents))
    ends = [one for one in found if one.expires_soon]
    if ends:
        click.echo(f"ends within 30 days: {', '.join(one.use for one in ends)}", err=True)
    if not _warn_of_ca(found, config) and any(one.use == "node" for one in ends):
        click.echo(f"next: quorepo certificate renew --config {shlex.quote(config)}", err=True)
    context.exit(EXIT_FOUND if ends else 0)


def _print_certificates(documents: list[dict[str, Any]]) -> None:
    keys = ("use", "names", "expires", "days_left", "file")
    rows = [[_cell(document[key]) for key in keys] for document in documents]
    print_table("", ("use", "names", "expires", "days", "file"), rows)
    for document in documents:
        if document["use"] == "CA":  # a column would wrap the fingerprint, which users must copy
            click.echo(f"CA fingerprint: {document['fingerprint']}")


def _warn_of_ca(found: list[DescribedCertificate], config: str) -> bool:
    """Prints a warning if the node's CA expires within a year. Returns whether it did."""
    from quorepo.cluster.peer.certificates import AUTHORITY_WARNING

    ends = (one.expires_at for one in found if one.use == "CA" and one.issuer == found[0].issuer)
    end = max(filter(None, ends), default=None)
    if end is None or end - _now() >= AUTHORITY_WARNING:
        return False
    click.echo(f"the CA is valid until {end:%Y-%m-%d}, and no certificate outlasts it", err=True)
    click.echo(f"next: quorepo certificate extend-ca --config {shlex.quote(config)}", err=True)
    return True


def _cell(value: Any) -> Any:
    if isinstance(value, list):
        return ", ".join(value)
    return "" if value is None else value


@command.command("renew")
@config_option()
@output_option
def renew(config: str, output: str) -> None:
    """Signs a new certificate for the node's existing key.

    Needs the CA's key on this machine (cluster.tls.ca_key_file). Such a node also renews its
    certificates automatically while it runs.

    \b
    Example:
      quorepo certificate renew
    """
    require_linux()
    from quorepo.cluster.members.enrolment import renew as sign_again
    from quorepo.rpc.node.certificate_files import described_certificates
    from quorepo.rpc.node.enrol import tls_files

    with _as_failure():
        loaded = _loaded(config)
        sign_again(tls_files(loaded), _now())
        found = described_certificates(loaded, _now())
    mine = next(one for one in found if one.use == "node")
    document = {"file": mine.file, "expires": f"{mine.expires_at:%Y-%m-%dT%H:%M:%SZ}"}
    emit_done(
        document,
        output,
        f"wrote {mine.file}, valid until {document['expires']}\n"
        "a running node loads it within seconds",
    )
    _warn_of_ca(found, config)


@command.command("extend-ca")
@config_option()
@output_option
def extend_ca(config: str, output: str) -> None:
    """Extends this node's copy of the cluster's CA to ten years from now.

    Run it on every node that has the CA's key, in any order and without a restart. The CA's key and
    the SSH host keys do not change. Clients need the new ca.pem before their old copy expires.

    \b
    Example:
      quorepo certificate extend-ca
    """
    require_linux()
    from quorepo.cluster.members.enrolment import extend_authority
    from quorepo.rpc.node.enrol import tls_files

    with _as_failure():
        files = tls_files(_loaded(config))
        old, new = (f"{end:%Y-%m-%dT%H:%M:%SZ}" for end in extend_authority(files, _now()))
    emit_done(
        {"file": str(files.ca), "expires": new, "previous_expires": old},
        output,
        f"wrote {files.ca}, valid until {new} (was {old})\n"
        "next: do the same on the other nodes; then give this file to all clients, and to the "
        "nodes that lack the CA's key",
    )


@command.command("issue")
@config_option()
@click.option("--node", metavar="NAME", help="Issue it, with a new key, for the node of this name.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="Issue it for a client listener with this host name or IP address; may be repeated.",
)
@click.option(
    "--days",
    "life_s",
    type=Duration(min_s=DAY_S, max_s=825 * DAY_S, bare_s=DAY_S),
    help="Days until the certificate expires, or a time such as 1y.",
)
@click.option(
    "--out",
    required=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder for the certificate, its key (mode 0600) and ca.pem.",
)
@output_option
def issue(
    config: str,
    node: str | None,
    hosts: tuple[str, ...],
    life_s: float | None,
    out: Path,
    output: str,
) -> None:
    """Signs a certificate with the cluster's CA and writes files to copy to another machine.

    Use it for a node that has no join token, or a listener whose node has no CA key. Nothing is
    overwritten.

    \b
    Examples:
      quorepo certificate issue --node n4 --out n4
      quorepo certificate issue --host git.example.com --out web
    """
    from quorepo.rpc.node.certificate_files import issue_files

    if bool(node) == bool(hosts):
        raise Failure(
            "specify --node NAME or --host NAME; nothing was tried",
            next_step="quorepo certificate issue --help",
            exit_code=EXIT_USAGE,
        )
    lifetime = None if life_s is None else datetime.timedelta(seconds=life_s)
    with _as_failure():
        written = issue_files(_loaded(config), node or "", hosts, lifetime, out, _now())
    text = "\n".join(f"wrote {path}" for path in written)
    section = "cluster.tls" if node else "[http.tls] or [grpc.tls]"
    step = f"next: copy them to the machine and name them in {section}; the key stays private"
    emit_done({"files": [str(path) for path in written]}, output, f"{text}\n{step}")


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def _loaded(config: str) -> Any:
    from quorepo.rpc.config.node_config import load_config

    return load_config(config)


class _as_failure:
    """A context manager that turns configuration and file errors into a command's `Failure`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        from quorepo.storage.errors import ConfigError, FatalError

        if isinstance(error, ConfigError):
            raise Failure(error.message, next_step=error.next_step) from error
        if isinstance(error, OSError | FatalError):
            cause = error.__cause__ or error  # a FatalError says that the node exits
            raise Failure(f"{cause}; run it as the user that the node runs as") from error
