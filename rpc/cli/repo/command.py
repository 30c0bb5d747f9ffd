"""`quorepo repo`: creates, lists, renames, forks and deletes repositories."""

import contextlib
import functools
import heapq
import itertools
import math
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypedDict

import click

from quorepo.rpc.cli.access.options import minting_options, ref_option
from quorepo.rpc.cli.access.reports import emit_token
from quorepo.rpc.cli.common.client import api_client, conclusion_before_write, split_message
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.existing import (
    UNCHANGED,
    Comparison,
    create_or_find,
    exist_ok_option,
    lifetimes,
)
from quorepo.rpc.cli.common.failures import Failure, ReadCommand
from quorepo.rpc.cli.common.options import (
    Settings,
    common_options,
    request_id_option,
)
from quorepo.rpc.cli.common.output import (
    emit,
    emit_done,
    emit_one,
    moment,
    note,
    print_table,
    say,
    text,
    warn,
)
from quorepo.rpc.cli.common.unit_options import Lifetime
from quorepo.rpc.cli.repo.deleted import deleted, purge, undelete
from quorepo.rpc.cli.repo.import_export import (
    archive,
    bundle,
    cancel_import,
    import_,
    imports,
    unbundle,
)
from quorepo.rpc.cli.repo.maintenance import optimize, prune, usage
from quorepo.rpc.common.units import size_text
from quorepo.storage.certainty import NOTHING_CHANGED

if TYPE_CHECKING:
    from datetime import datetime

    from quorepo import Client
    from quorepo.types import MintedToken, ObjectFormat, Repository


_Function = Callable[..., Any]


class Mint(TypedDict):
    """The client's keyword arguments for minting a token, taken from `--mint` and its options."""

    write: bool
    refs: tuple[str, ...] | None
    as_name: str
    ttl_s: float | None
    also_read: tuple[str, ...]


def mint_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds `--mint` and the options of its token; the command gets `mint: Mint | None`."""

    @click.option(
        "--mint",
        type=click.Choice(["read", "write"], case_sensitive=False),
        help="Print a token for the new repository only. Its URL goes to standard error; "
        "-o json has both.",
    )
    @ref_option
    @minting_options
    @functools.wraps(function)
    def wrapper(
        *,
        mint: str | None,
        refs: tuple[str, ...],
        as_name: str,
        ttl_s: float | None,
        also_read: tuple[str, ...],
        **kwargs: Any,
    ) -> Any:
        if mint is not None:
            if kwargs.get("exist_ok"):
                raise click.UsageError("--exist-ok takes no --mint; use quorepo access token")
            return function(
                mint=Mint(
                    write=mint == "write",
                    refs=refs or None,
                    as_name=as_name,
                    ttl_s=ttl_s,
                    also_read=also_read,
                ),
                **kwargs,
            )
        if refs:
            raise click.UsageError("--ref limits a token and needs --mint write; nothing was tried")
        if as_name or ttl_s:
            raise click.UsageError("--as and --ttl need --mint; nothing was tried")
        if also_read:
            raise click.UsageError("--also-read needs --mint; nothing was tried")
        return function(mint=None, **kwargs)

    return wrapper


def _lifetime_option(*names: str, **more: Any) -> Callable[[_Function], _Function]:
    """Adds an expiry option; the command gets `expires_in_s`, which is None for "never"."""
    return click.option(
        *names,
        "expires_in_s",
        type=Lifetime(),
        callback=lambda _context, _parameter, value: None if value == math.inf else value,
        help="Delete the repository after this time, such as 30min, 2h or 7d; or never.",
        **more,
    )


def _ending(expire_time: datetime | None) -> str:
    return f", which expires at {moment(expire_time)}" if expire_time else ""


def emit_new_repository(
    document: Mapping[str, Any], minted: MintedToken | None, output: str, sentence: str
) -> None:
    """Prints a newly created repository, with its URL and token if a token was minted for it."""
    if minted is None:
        emit_done(document, output, sentence)
        return
    expires = moment(minted.expire_time)
    emit_token(
        {**document, "url": minted.url, "token": minted.token, "expires": expires},
        output,
        f"{sentence}; this token opens {minted.url} until {expires}",
    )


_FOLDER_TIMEOUT_S_MIN = 3600.0


@click.group("repo", cls=CommandGroup)
def command() -> None:
    """Create, list, inspect, rename, fork, import, optimize, delete and undelete repositories.

    \b
    Examples:
      quorepo repo create team/app
      quorepo repo list
    """


@command.command("create")
@click.argument("path")
@click.option(
    "--default-branch",
    default="",
    help="The branch that HEAD points to; default: set by the first push.",
)
@click.option(
    "--object-format",
    type=click.Choice(["sha1", "sha256"]),
    help="Hash algorithm for object ids, which cannot be changed; default: set by the first push.",
)
@_lifetime_option("--expires-in")
@mint_option
@exist_ok_option
@request_id_option
@common_options
def create(
    path: str,
    default_branch: str,
    object_format: ObjectFormat | None,
    expires_in_s: float | None,
    mint: Mint | None,
    exist_ok: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Creates an empty repository.

    \b
    Examples:
      quorepo repo create team/app --default-branch main
      quorepo repo create agents/task-7 --mint write --ttl 2h -o json
    """
    options: dict[str, Any] = {
        "default_branch": default_branch,
        "object_format": object_format or "",
        "expires_in_s": expires_in_s,
        "request_id": request_id,
    }

    def find() -> Iterator[tuple[Repository, Comparison]]:
        found = client.repositories.get(path)
        head = text(found.head).removeprefix("refs/heads/")
        # Without these options, the first push chooses.
        heads = head, default_branch.removeprefix("refs/heads/") or head
        asked = None if found.object_format_undecided else object_format
        formats = found.object_format, asked or found.object_format
        own = {"--default-branch": heads, "--object-format": formats}
        yield found, {**own, **_compare(found, "", expires_in_s)}

    minted, existed = None, False
    with api_client(settings) as client:
        if mint is None:
            send = functools.partial(
                client.repositories.create, path, keep_former_path=exist_ok, **options
            )
            made, existed = create_or_find(path, exist_ok, send, find)
        else:
            made, minted = client.repositories.create_with_token(path, **mint, **options)
    sentence = f"created {made.path}{_ending(made.expire_time)}"
    if existed:
        sentence = f"{made.path} {UNCHANGED}"
    emit_new_repository(_document(made), minted, settings.output, sentence)
    warn(*made.warnings)
    if object_format and made.object_format_undecided:
        warn(f"{made.path} was created without an object format, so its first push decides that")


def _compare(found: Repository, source_id: str, expires_in_s: float | None) -> Comparison:
    return {
        "fork source": (found.forked_from_id, source_id),
        "--expires-in": lifetimes(found.create_time, found.expire_time, expires_in_s, slack_s=1),
    }


_ORDERS: Mapping[str, Callable[[Repository], float]] = {
    "size": lambda one: -(one.pack_bytes + one.lfs_bytes),
    "pushed": lambda one: one.push_time.timestamp() if one.push_time else 0,
}


@command.command("list", cls=ReadCommand)
@click.option("--prefix", default="", help="Only paths that start with this.")
@click.option("--contains", default="", help="Only paths containing this text.")
@click.option(
    "--read-only/--writable",
    default=None,
    help="Only read-only or only writable repositories; default: both.",
)
@click.option("--forks/--no-forks", default=None, help="Only forks or non-forks; default: both.")
@click.option(
    "--sort",
    type=click.Choice(list(_ORDERS), case_sensitive=False),
    help="size: the largest first; pushed: the longest without a push first. Default: by path.",
)
@click.option("--limit", type=click.IntRange(min=1), help="Show only the first so many.")
@common_options
def list_(
    prefix: str,
    contains: str,
    read_only: bool | None,
    forks: bool | None,
    sort: str | None,
    limit: int | None,
    settings: Settings,
) -> None:
    """Lists repositories with their sizes and last pushes.

    A size counts packs and LFS files, including those that forks share. --sort reads the whole
    listing before it prints, so on a large site add --prefix or --limit.

    \b
    Examples:
      quorepo repo list
      quorepo repo list --prefix team/ -o json
      quorepo repo list --contains app --writable
      quorepo repo list --sort size --limit 20
    """
    with api_client(settings) as client:
        listed: Iterable[Repository] = client.repositories.list(
            prefix, path_contains=contains, read_only=read_only, is_fork=forks
        )
        if sort:
            order = _ORDERS[sort]
            listed = heapq.nsmallest(limit, listed, order) if limit else sorted(listed, key=order)
        documents = [_document(repository) for repository in itertools.islice(listed, limit)]
    emit(documents, settings.output, lambda: _print_listing(documents))


def _print_listing(documents: list[dict[str, Any]]) -> None:
    keys = ["path", "revision", "ref_count", "pack_count", "head", "create_time"]
    titles = ["path", "revision", "refs", "packs", "head", "created", "pushed", "size"]
    rows = [
        [
            *(document[key] for key in keys),
            document["push_time"] or "-",
            size_text(document["pack_bytes"] + document["lfs_bytes"]),
        ]
        for document in documents
    ]
    if any("expire_time" in document for document in documents):
        titles.append("expires")
        for row, document in zip(rows, documents, strict=True):
            row.append(document.get("expire_time", "never"))
    print_table("", titles, rows)


@command.command("info", cls=ReadCommand)
@click.argument("path", shell_complete=complete_repository)
@common_options
def info(path: str, settings: Settings) -> None:
    """Shows one repository, with its clone URLs.

    \b
    Example:
      quorepo repo info team/app
    """
    with api_client(settings) as client:
        repository = client.repositories.get(path)

    document = _document(repository)
    document.update(
        pack_bytes=repository.pack_bytes,
        lfs_bytes=repository.lfs_bytes,
        lfs_file_count=repository.lfs_file_count,
    )
    document["past_open"] = repository.past_open
    document.update(http_url=repository.http_url, ssh_url=repository.ssh_url)
    if repository.object_format_undecided:
        document["object_format_undecided"] = True

    if settings.output == "table":
        # Scripts may parse the lines above, so the explanations are lines of their own.
        packs = size_text(repository.pack_bytes)
        document["size"] = f"{packs} in packs, {size_text(repository.lfs_bytes)} in LFS files"
        role = "read" if repository.past_open else "write"
        document["earlier_states"] = f"reading PATH.git/at/MOMENT needs the role '{role}'"
    emit_one(document, settings.output)


@command.command("delete")
@click.argument("path", shell_complete=complete_repository)
@click.option("--yes", is_flag=True, help="Do not ask.")
@request_id_option
@common_options
def delete(path: str, yes: bool, request_id: str | None, settings: Settings) -> None:
    """Deletes a repository. It can be restored for a limited time.

    The path is freed immediately. The repository is kept for storage.undelete_retention_s;
    `quorepo repo deleted` lists what you can restore.

    \b
    Example:
      quorepo repo delete team/app
      quorepo repo undelete team/app
    """
    with api_client(settings) as client, _explaining_folder(client, path):
        if not yes and request_id is None:  # a retry may find the repository gone
            client.repositories.get(path)
        confirm(
            f"Delete {path!r} with all its history?",
            yes=yes,
            again=f"quorepo repo delete {path} --yes",
        )
        deletion = client.repositories.delete(path, request_id=request_id)
    kept_until = moment(deletion.purge_time)
    document = {
        "deleted": path, "repository_id": deletion.repository_id, "purge_time": kept_until
    }  # fmt: skip
    emit_done(document, settings.output, f"deleted {path}")
    note(f"until {kept_until} it can be restored: quorepo repo undelete {deletion.repository_id}")
    warn(*deletion.warnings)


@contextlib.contextmanager
def _explaining_folder(client: Client, path: str) -> Iterator[None]:
    """Replaces the block's NotFound with a clearer failure if the path is a folder."""
    from quorepo import errors

    try:
        yield
    except errors.NotFound as error:
        folder = f"{path.strip('/')}/"
        try:
            first = next(iter(client.repositories.list(folder, page_size=1)), None)
        except errors.ApiError:
            raise error from None  # the failure of a hint must not hide the answer
        if first is None:
            raise

        raise Failure(
            f"{split_message(error)[0]}: that path is a folder",
            conclusion=NOTHING_CHANGED if error.request_id else conclusion_before_write(),
            next_step="delete its repositories one by one; to list them: "
            f"quorepo repo list --prefix {shlex.quote(folder)}",
        ) from error


@command.command("expire")
@click.argument("path", shell_complete=complete_repository)
@_lifetime_option("--in", required=True)
@request_id_option
@common_options
def expire(
    path: str, expires_in_s: float | None, request_id: str | None, settings: Settings
) -> None:
    """Sets, changes or removes a repository's expiry.

    The cluster deletes an expired repository, as `quorepo repo delete` does, so you need permission
    to delete it.

    \b
    Examples:
      quorepo repo expire agents/task-7 --in 2h
      quorepo repo expire agents/task-7 --in never
    """
    with api_client(settings) as client:
        end = client.repositories.expire(path, expires_in_s, request_id=request_id)
    when = end and moment(end)
    sentence = f"{path} expires at {when}" if when else f"{path} never expires"
    emit_done({"path": path, "expire_time": when}, settings.output, sentence)


def _end(expire_time: datetime | None) -> dict[str, str]:
    return {"expire_time": moment(expire_time)} if expire_time else {}


def _document(repository: Repository) -> dict[str, Any]:
    return {
        "path": repository.path,
        "repository_id": repository.repository_id,
        "revision": str(repository.revision),
        "object_format": repository.object_format,
        "head": text(repository.head),
        "create_time": moment(repository.create_time),
        "ref_count": repository.ref_count,
        "pack_count": repository.pack_count,
        "checksum": repository.checksum,
        "pack_bytes": repository.pack_bytes,
        "lfs_bytes": repository.lfs_bytes,
        "push_time": repository.push_time and moment(repository.push_time),
        "read_only": repository.read_only,
        "description": repository.description,
        **_end(repository.expire_time),
    }


@command.command("rename")
@click.argument("path", shell_complete=complete_repository)
@click.argument("new_path")
@click.option(
    "--keep-expiry",
    is_flag=True,
    help="Accept that a repository keeps its expiry, and is deleted at its new path.",
)
@click.option(
    "--dry-run", is_flag=True, help="Check the move and show its effects; change nothing."
)
@click.option(
    "--allow-weaker",
    is_flag=True,
    help="Accept that a rule or a callback ends, or that somebody gains access.",
)
@click.option(
    "--allow-losses",
    is_flag=True,
    help="Move a folder although something stays behind or stops, such as a deleted repository.",
)
@request_id_option
@common_options
def rename(
    path: str,
    new_path: str,
    keep_expiry: bool,
    dry_run: bool,
    allow_weaker: bool,
    allow_losses: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Moves a repository or a folder to another path; repositories keep their ids and history.

    If both paths end with a slash, the folder moves with its grants, rules, callbacks, webhooks
    and bindings. Repeat the command to finish an interrupted move, or swap its paths to move back.

    Clones and fetches keep working at the old path; pushes there are refused.

    \b
    Example:
      quorepo repo rename team/app team/application
      quorepo repo rename platform/ infra/ --dry-run
    """
    may_be_folder = path.endswith("/") and new_path.endswith("/")
    with api_client(settings) as client, _advising_to_repeat(may_be_folder and not dry_run):
        renamed = client.repositories.rename(
            path,
            new_path,
            keep_expiry=keep_expiry,
            dry_run=dry_run,
            allow_weaker=allow_weaker,
            allow_losses=allow_losses,
            timeout_s=max(settings.timeout_s, _FOLDER_TIMEOUT_S_MIN) if may_be_folder else None,
            request_id=request_id,
        )

    document: dict[str, object] = {"repository_id": renamed.repository_id, "path": renamed.path}
    sentence = f"{'would rename' if dry_run else 'renamed'} {path} to {renamed.path}"
    if not renamed.repository_id:
        count = renamed.repository_count
        document |= {"repository_count": count, "settings": list(renamed.settings)}
        repositories = f"{count} {'repository' if count == 1 else 'repositories'}"
        sentence += f", with {', '.join([repositories, *renamed.settings])}"
    emit_done(document, settings.output, sentence)
    warn(*renamed.warnings)


@contextlib.contextmanager
def _advising_to_repeat(is_folder_move: bool) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        if is_folder_move:
            note("the folder may be half moved; repeat this command to finish the move")
        raise


@command.command("fork")
@click.argument("path", shell_complete=complete_repository)
@click.argument("new_path")
@click.option(
    "--only",
    multiple=True,
    metavar="PATTERN",
    help="Copy only these refs, such as main or 'release/*'; HEAD is the default branch. "
    "Repeatable.",
)
@click.option(
    "--separate",
    is_flag=True,
    help="Share no packs, and copy only objects reachable from the fork's refs. This takes as long "
    "as an import.",
)
@_lifetime_option("--expires-in")
@mint_option
@exist_ok_option
@request_id_option
@common_options
def fork(
    path: str,
    new_path: str,
    only: tuple[str, ...],
    separate: bool,
    expires_in_s: float | None,
    mint: Mint | None,
    exist_ok: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Copies a repository; the copy shares the pack files until either side consolidates.

    Whoever a grant of the role 'none' excludes from the source is also excluded from the copy, if
    that grant overrides one on a folder above both.

    \b
    Examples:
      quorepo repo fork team/app alice/app
      quorepo repo fork team/app vendor/app --only main --only 'v1.*' --separate
      quorepo repo fork team/app agents/task-7 --mint write --as agent-7 --expires-in 2h -o json
    """
    from quorepo.rpc.client.types import Repository

    options: dict[str, Any] = {
        "only": only or None,
        "separate": separate,
        "expires_in_s": expires_in_s,
        "request_id": request_id,
    }
    if exist_ok and (only or separate):
        raise click.UsageError(
            "--exist-ok cannot compare --only or --separate: no fork stores them"
        )

    def find() -> Iterator[tuple[Repository, Comparison]]:
        found = client.repositories.get(new_path)
        yield found, _compare(found, client.repositories.get(path).repository_id, expires_in_s)

    minted = None
    with api_client(settings) as client:
        if mint is None:
            send = functools.partial(
                client.repositories.fork, path, new_path, keep_former_path=exist_ok, **options
            )
            forked, _ = create_or_find(new_path, exist_ok, send, find)
        else:
            forked, minted = client.repositories.fork_with_token(path, new_path, **mint, **options)
    document = {
        "repository_id": forked.repository_id,
        "path": forked.path,
        "forked_from": path,
        "source_revision": None if isinstance(forked, Repository) else str(forked.source_revision),
        **_end(forked.expire_time),
    }
    sentence = f"forked {path} to {forked.path}{_ending(forked.expire_time)}"
    if isinstance(forked, Repository):
        sentence = f"{forked.path} {UNCHANGED}"
    emit_new_repository(document, minted, settings.output, sentence)
    warn(*forked.warnings)


@command.command("default-branch")
@click.argument("path", shell_complete=complete_repository)
@click.argument("branch", default="")
@common_options
def default_branch(path: str, branch: str, settings: Settings) -> None:
    """Shows the branch that a clone checks out, or sets it to BRANCH.

    BRANCH need not exist yet.

    \b
    Examples:
      quorepo repo default-branch team/app
      quorepo repo default-branch team/app trunk
    """
    with api_client(settings) as client:
        if branch:
            client.refs.set_default_branch(path, branch)
        name = text(client.refs.default_branch(path).name)
    document = {"path": path, "default_branch": name}
    if branch:
        emit_done(document, settings.output, f"the default branch of {path} is {name}")
    else:
        emit(document, settings.output, lambda: say(name))


for _part in (
    *(deleted, undelete, purge, usage, optimize, prune),
    *(archive, bundle, unbundle, import_, imports, cancel_import),
):
    command.add_command(_part)
