"""`quorepo login`: gets a token, checks it, and saves it for the command line and for git."""

import os
import re
import ssl
import sys
from pathlib import Path
from urllib.parse import urlsplit

import click

from quorepo.rpc.cli.common import oidc
from quorepo.rpc.cli.common.context_file import Context, load_contexts
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import Settings, addresses, output_option
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.saved_login import (
    FILE_NAME,
    LoginError,
    SavedLogin,
    is_login,
    load_login,
    locked,
)
from quorepo.rpc.cli.login import git_config
from quorepo.rpc.cli.login.discovery import (
    Cluster,
    candidate_urls,
    find_cluster,
    login_folder,
    other_nodes,
)
from quorepo.rpc.common.labels import with_label
from quorepo.storage.text_files import UndecodableText, decode_text

_OVERRIDES = ("QUOREPO_TOKEN", "QUOREPO_ENDPOINT", "QUOREPO_CONTEXT", "QUOREPO_CA_FILE")


@click.command("login")
@click.argument("address")
@click.option("--with-token", is_flag=True, help="Use a token even if there is single sign-on.")
@click.option("--issuer", metavar="NAME", help="The identity provider, if there are several.")
@click.option("--git/--no-git", default=None, help="Set up git for the cluster.  [default: ask]")
@click.option("--ca-fingerprint", metavar="SHA256", help="Trust the cluster's CA if it matches.")
@click.option("--ca-file", type=click.Path(dir_okay=False), help="Trust these CA certificates.")
@click.option("--context", "name", metavar="NAME", help="The context's name.  [default: the host]")
@click.option(
    "--endpoint",
    "endpoints",
    metavar="HOST:PORT",
    multiple=True,
    help="A node's gRPC API; may be repeated.  [default: ask the cluster]",
)
@output_option
def command(
    address: str,
    with_token: bool,
    issuer: str | None,
    git: bool | None,
    ca_fingerprint: str | None,
    ca_file: str | None,
    name: str | None,
    endpoints: tuple[str, ...],
    output: str,
) -> None:
    """Logs in to a cluster, and makes it the current context.

    ADDRESS is the cluster's git URL, a clone URL or a host. With single sign-on you confirm a code
    in a browser. Otherwise the token is read from a prompt or standard input.

    \b
    Examples:
      quorepo login https://git.example.com
      quorepo login git1.example.com --ca-file ca.pem --git --with-token < alice.token
    """
    from quorepo.rpc.cli.login.api_access import (
        api_options,
        check_size,
        check_token,
        other_endpoints,
    )

    before = click.get_current_context().obj or {}  # the options before the word `login`
    ca_file = _choose_ca_file(ca_file or before.get("ca_file"), ca_fingerprint)
    token_file = before.get("token_file")
    wants_token = with_token or bool(token_file)
    if issuer and wants_token:
        raise click.UsageError("pass --issuer or a token, not both")
    endpoints = addresses(endpoints or before.get("endpoints", ()))
    given = Settings(endpoints, token_file, ca_file, output="", timeout_s=0)

    # These steps can fail without a token, so they come before the user is asked for one.
    cluster = _discover(address, given, ca_fingerprint)
    path = login_folder(cluster.url) / FILE_NAME
    name = _context_name(cluster, path, name or before.get("cluster"))
    chosen_endpoints = given.endpoints or _earlier_endpoints(path)
    options = api_options(cluster, chosen_endpoints)

    login = _obtain_login(cluster, given, issuer, wants_token=wants_token)
    login.endpoints = chosen_endpoints
    check_size(cluster, login.token, for_git=git is not False)
    actor, label, node_urls, usable_endpoints = check_token(cluster, options, login)

    others = other_nodes(cluster, node_urls)
    if not login.endpoints:
        usable_endpoints = addresses([*usable_endpoints, *other_endpoints(others, options)])
    git_urls = _consented([node.url for node in (cluster, *others)], path, git)
    git = bool(git_urls)

    api_ca_file = str(path.with_name("api-ca.pem")) if options.ca_pem else None
    context = Context(name, usable_endpoints, str(path), api_ca_file)
    _save(cluster, login, context, options.ca_pem, git_urls)

    emit_done(
        {"url": cluster.url, "actor": actor, "label": label, "context": name, "git": git},
        output,
        f"logged in to {cluster.url} as {with_label(actor, label)}; using context {name}",
    )
    note(f"next: git clone {cluster.url}/PATH" if git else "git was not set up; --git does that")
    _warn_of_overrides(cluster, git=git)
    if cluster.description.has_public_url:
        _warn_of_earlier_logins(cluster, address, path)


def _choose_ca_file(ca_file: str | None, fingerprint: str | None) -> str | None:
    """Returns the CA file to trust, if any. With a fingerprint, QUOREPO_CA_FILE is ignored."""
    if ca_file and fingerprint:
        raise click.UsageError("pass --ca-file or --ca-fingerprint, not both")
    if not ca_file and not fingerprint:
        return os.environ.get("QUOREPO_CA_FILE") or None
    return ca_file


def _discover(address: str, given: Settings, fingerprint: str | None) -> Cluster:
    """Finds the cluster at `address`. Raises Failure, also for a CA that cannot be loaded."""
    try:
        return find_cluster(address, given.ca_pem(), fingerprint)
    except ssl.SSLError as error:
        what = f"the CA file {given.ca_file!r}" if given.ca_file else "the CA"
        raise Failure(f"{what} is damaged: {error}", exit_code=EXIT_USAGE) from error


def _obtain_login(
    cluster: Cluster, given: Settings, issuer: str | None, *, wants_token: bool
) -> SavedLogin:
    """Gets a token by single sign-on, the default where it is offered, or else from the user."""
    if issuer or (cluster.description.providers and not wants_token):
        return _sign_on(cluster, issuer)
    return SavedLogin(cluster.url, _read_token(cluster, given))


def _warn_of_overrides(cluster: Cluster, *, git: bool) -> None:
    overrides = (*_OVERRIDES, "GIT_SSL_CAINFO") if git and cluster.ca_pem else _OVERRIDES
    for variable in filter(os.environ.get, overrides):
        note(f"warning: {variable} is set, and overrides this login")


def _warn_of_earlier_logins(cluster: Cluster, address: str, path: Path) -> None:
    """Names logins at this cluster's nodes, whose tokens git keeps sending to the old URLs."""
    typed = {str(login_folder(url) / FILE_NAME) for urls in candidate_urls(address) for url in urls}
    for one in load_contexts().contexts.values():
        is_here = one.token_file in typed or cluster.description.api_address in one.endpoints
        if is_here and is_login(one.token_file) and one.token_file != str(path):
            note(
                "warning: an earlier login at another URL of this cluster keeps its own token; "
                f"change your remotes, then run quorepo logout --context {one.name}"
            )


def _context_name(cluster: Cluster, path: Path, wanted: str | None) -> str:
    """Chooses the name of a login's context. A URL has only one login, and a login never replaces a
    context that it did not create.
    """
    contexts = load_contexts()
    own = [one.name for one in contexts.contexts.values() if one.token_file == str(path)]
    if own and wanted in (None, *own):
        return wanted or own[0]
    if own:
        next_step = f"omit --context, or run quorepo logout --context {own[0]}"
        raise Failure(f"context {own[0]!r} is logged in to {cluster.url}", next_step=next_step)
    name = wanted or re.sub(r"[^a-z0-9.]+", "-", urlsplit(cluster.url).hostname or "").strip("-")
    if name in contexts.contexts:
        raise Failure(f"context {name!r} already exists", next_step="pass --context NEW-NAME")
    contexts.with_context(Context(name, ()), use=True)  # checks the name before the user signs in
    return name


def _earlier_endpoints(path: Path) -> tuple[str, ...]:
    try:
        return tuple(load_login(path).endpoints)
    except LoginError:  # the first login, or one that replaces a damaged file
        return ()


def _read_token(cluster: Cluster, given: Settings) -> str:
    if is_login(given.token_file):
        raise Failure("a saved login is only for its own cluster", exit_code=EXIT_USAGE)
    if given.token_file:
        return given.token()
    if sys.stdin.isatty():
        token: str = click.prompt(f"Token for {cluster.url}", hide_input=True, err=True)
    else:
        try:
            token = decode_text(sys.stdin.buffer.read())
        except UndecodableText as error:
            raise Failure(f"the token on standard input {error}", exit_code=EXIT_USAGE) from None
    if not re.fullmatch(r"[!-~]+", token.strip()):
        what = "expected one token on standard input, without spaces or invisible characters"
        raise Failure(what, exit_code=EXIT_USAGE)
    return token.strip()


def _sign_on(cluster: Cluster, issuer: str | None) -> SavedLogin:
    offered = cluster.description.providers
    chosen = [one for one in offered if issuer in (None, one.name)]
    if len(chosen) != 1:
        names = ", ".join(one.name for one in offered) or "none"
        raise Failure(
            f"choose an identity provider; {cluster.url} has: {names}",
            next_step="pass --issuer NAME, or --with-token",
            exit_code=EXIT_USAGE,
        )
    [provider] = chosen
    note(f"Logging in to {cluster.url} through {provider.url} (for a token, pass --with-token)")
    metadata = oidc.discover(provider.url)
    login = SavedLogin(
        cluster.url,
        client_id=provider.client_id,
        token_endpoint=metadata["token_endpoint"],
        revocation_endpoint=metadata.get("revocation_endpoint", ""),
    )
    login.accept(oidc.device_flow(metadata, provider.client_id, provider.scopes))
    if not login.refresh_token:
        note("warning: the provider gave no refresh token, so this login expires with its ID token")
    return login


def _consented(urls: list[str], path: Path, git: bool | None) -> list[str]:
    """Returns the URLs to set up git for. An earlier consent covers no new URL."""
    if git is not None:
        return urls if git else []
    new = [url for url in urls if not git_config.is_configured(path, url)]
    question = f"Set up git to use this login for {', '.join(new)}?"
    if new and sys.stdin.isatty() and click.confirm(question, default=True, err=True):
        return urls
    return [url for url in urls if url not in new]


def _save(
    cluster: Cluster, login: SavedLogin, context: Context, api_ca: bytes | None, git_urls: list[str]
) -> None:
    """Writes the login's folder and its context. The context goes first, so that `logout` can
    remove what a failure leaves."""
    from quorepo.storage.disk.layout import write_durably

    folder, contexts = login_folder(cluster.url), load_contexts()
    path = folder / FILE_NAME
    files = {"ca.pem": cluster.ca_pem, "api-ca.pem": api_ca}
    if contexts.current != context.name:
        files["previous-context"] = contexts.current.encode()
    contexts.with_context(context, use=True).save()
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with locked(path):
            for name, content in files.items():
                if content is None:
                    (folder / name).unlink(missing_ok=True)
                else:
                    write_durably(folder / name, content)
            login.save(path)
        if git_urls:
            ca_file = folder / "ca.pem" if cluster.ca_pem else None
            git_config.configure(path, cluster.url, ca_file, git_urls[1:])
        else:
            git_config.unconfigure(path)
    except (OSError, Failure) as error:
        raise Failure(
            f"the login was only partly saved: {error}",
            next_step="fix that and log in again, or undo it with quorepo logout",
            exit_code=EXIT_PARTLY,
        ) from error
