"""`quorepo webhook`: servers that are notified of pushes and of changes of repositories."""

import dataclasses
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.access.callback import read_secret
from quorepo.rpc.cli.access.reports import emit_change, emit_rows
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.existing import (
    UNCHANGED,
    Comparison,
    create_or_find,
    exist_ok_option,
    is_same_path,
    plain_url,
    ref_globs,
)
from quorepo.rpc.cli.common.failures import Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.output import emit_done, note

if TYPE_CHECKING:
    from quorepo.types import Delivery, Webhook

_COLUMNS = ("id", "path", "url", "events", "ref_patterns", "owner", "problem")
_DELIVERY_COLUMNS = ("id", "time", "event", "repository", "ref", "state", "attempts", "error")
_id_option = click.option(
    "--id",
    "webhook",
    default="",
    metavar="ID",
    help="Which webhook, if PATH has several. With the PATH /, any webhook.",
)


@click.group("webhook", cls=CommandGroup)
def command() -> None:
    """Notify other servers of pushes.

    \b
    Example:
      quorepo webhook add team/ https://ci.example/hook --secret-file hook.secret
    """


@command.command("add")
@click.argument("path")
@click.argument("url", default="")
@click.option(
    "--secret-file",
    metavar="FILE",
    type=click.Path(allow_dash=True),
    help="File with the 16 to 1,024 characters that sign the requests; - for standard input.",
)
@click.option(
    "--event",
    "events",
    type=click.Choice(["push", "repository"]),
    multiple=True,
    help="A kind of event to send; repeat it for both.  [default: push]",
)
@click.option(
    "--ref",
    "ref_patterns",
    multiple=True,
    metavar="PATTERN",
    help="Only pushes to these refs; repeat it for several. 'v*' means branches and tags, "
    "'refs/heads/v*' only branches. * also matches /.  [default: '*']",
)
@click.option(
    "--replace",
    "replaces",
    default="",
    metavar="ID",
    help="Update the given settings of this webhook, and become its owner. This also resumes a "
    "stopped webhook.",
)
@exist_ok_option
@request_id_option
@common_options
def add(
    path: str, url: str, secret_file: str | None, exist_ok: bool, settings: Settings, **rest: Any
) -> None:
    """Sends the events of PATH to URL, from now on.

    PATH is one repository (team/app), all below a path (team/), or all (/). @FILE reads the URL
    from a file; use it if the URL holds a token. URL and --secret-file are required unless you use
    --replace.

    \b
    Example:
      quorepo webhook add team/ https://ci.example/hook --secret-file hook.secret
    """
    if not rest["replaces"] and not (url and secret_file):
        raise click.UsageError("a new webhook needs URL and --secret-file")
    if rest["replaces"] and exist_ok:
        raise click.UsageError("give either --replace or --exist-ok")
    secret = "" if secret_file is None else read_secret(secret_file)
    if url.startswith("@"):
        url = read_secret(url[1:], "the file of the URL", "give the URL, or @ and a file with it")

    def find() -> Iterator[tuple[Webhook, Comparison]]:
        for found in client.webhooks.list(path):
            if is_same_path(path, found.path) and plain_url(found.url) == plain_url(url):
                events = set(found.events), set(rest["events"] or ["push"])
                refs = (
                    ref_globs(found.ref_patterns or ["*"]),
                    ref_globs(rest["ref_patterns"] or ["*"]),
                )
                queries = "?" in found.url, bool(url.partition("?")[2])
                yield found, {"--event": events, "--ref": refs, "query in URL": queries}

    with api_client(settings) as client:
        added, existed = create_or_find(
            f"a webhook on {path} with this URL",
            exist_ok,
            lambda: client.webhooks.add(path, url, secret=secret, unique=exist_ok, **rest),
            find,
        )
    if existed:
        emit_done(_fields(added), settings.output, f"webhook {added.id} on {path} {UNCHANGED}")
        if "?" in added.url:
            note("warning: its query is secret, so it was not compared and may differ from yours")
        if added.problem:
            note(f"warning: {added.problem}")
        return
    done = "replaced" if rest["replaces"] else "added"
    emit_done(_fields(added), settings.output, f"{done} webhook {added.id} on {path}")
    for warning in added.warnings:
        note(f"warning: {warning}")


@command.command("list", cls=ReadCommand)
@click.argument("path", default="/")
@common_options
def list_(path: str, settings: Settings) -> None:
    """Lists the webhooks on a path and below it, without secrets. The default is all.

    A webhook without a path belongs to a deleted repository.

    \b
    Example:
      quorepo webhook list team/
    """
    with api_client(settings) as client:
        found = [_fields(each) for each in client.webhooks.list(path)]
    emit_rows(found, settings.output, _COLUMNS)


@command.command("remove")
@click.argument("path")
@_id_option
@request_id_option
@common_options
def remove(path: str, webhook: str, request_id: str | None, settings: Settings) -> None:
    """Removes a webhook. Its pending events are not sent.

    \b
    Example:
      quorepo webhook remove team/
    """
    with api_client(settings) as client:
        change = client.webhooks.remove(path, webhook, request_id=request_id)
    emit_change(change, {"path": path}, settings.output, f"removed a webhook of {path}")


@command.command("test")
@click.argument("path")
@_id_option
@common_options
def test(path: str, webhook: str, settings: Settings) -> None:
    """Sends a ping, and fails unless the receiver accepts it.

    \b
    Example:
      quorepo webhook test team/
    """
    with api_client(settings) as client:
        _emit_sent(client.webhooks.test(path, webhook), settings.output)


@command.command("deliveries", cls=ReadCommand)
@click.argument("path")
@_id_option
@common_options
def deliveries(path: str, webhook: str, settings: Settings) -> None:
    """Lists the oldest failing and the latest finished deliveries.

    \b
    Example:
      quorepo webhook deliveries team/
    """
    with api_client(settings) as client:
        documents = [_document(each) for each in client.webhooks.deliveries(path, webhook)]
    emit_rows(documents, settings.output, _DELIVERY_COLUMNS)


@command.command("redeliver")
@click.argument("path")
@click.argument("delivery")
@_id_option
@common_options
def redeliver(path: str, delivery: str, webhook: str, settings: Settings) -> None:
    """Resends one of the listed deliveries with the same id. Older ones cannot be resent.

    \b
    Example:
      quorepo webhook redeliver team/ 0b1e6a52-7c1d-5f0a-9d3e-2f4b8c6a1e07
    """
    with api_client(settings) as client:
        _emit_sent(client.webhooks.redeliver(path, webhook, delivery=delivery), settings.output)


@command.command("skip")
@click.argument("path")
@click.argument("delivery")
@_id_option
@request_id_option
@common_options
def skip(
    path: str, delivery: str, webhook: str, request_id: str | None, settings: Settings
) -> None:
    """Abandons a failing delivery, or acknowledges a loss.

    \b
    Example:
      quorepo webhook skip team/ 0b1e6a52-7c1d-5f0a-9d3e-2f4b8c6a1e07
    """
    with api_client(settings) as client:
        change = client.webhooks.skip(path, webhook, delivery=delivery, request_id=request_id)
    emit_change(change, {"path": path, "id": delivery}, settings.output, f"gave up {delivery}")


def _fields(webhook: Webhook) -> dict[str, Any]:
    fields = dataclasses.asdict(webhook).items()
    return {name: list(value) if isinstance(value, tuple) else value for name, value in fields}


def _document(delivery: Delivery) -> dict[str, Any]:
    return {**dataclasses.asdict(delivery), "time": delivery.time.isoformat(timespec="seconds")}


def _emit_sent(delivery: Delivery, output: str) -> None:
    if delivery.error:
        raise Failure(
            f"the receiver did not accept {delivery.id}: {delivery.error}",
            next_step="check the URL, and the receiver's log if the request got there",
        )
    emit_done(_document(delivery), output, f"the receiver accepted {delivery.id}")
