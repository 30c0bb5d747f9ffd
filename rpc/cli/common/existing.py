"""Implements `--exist-ok`, which makes a creation idempotent if the settings are the same."""

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from urllib.parse import urlsplit

import click

from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.common.units import DAY_S
from quorepo.storage.certainty import with_conclusion

Comparison = Mapping[str, tuple[object, object]]  # by setting: the stored and the requested value
UNCHANGED = with_conclusion("already exists")

exist_ok_option = click.option(
    "--exist-ok",
    is_flag=True,
    help="Succeed if it already exists with the same settings. Secrets are not compared.",
)


def create_or_find[Created, Found](
    what: str,
    exist_ok: bool,
    create: Callable[[], Created],
    find: Callable[[], Iterable[tuple[Found, Comparison]]],
) -> tuple[Created | Found, bool]:
    """Creates a resource or, with `exist_ok`, finds an equal one; also returns whether it existed.

    `find` yields the candidates. If a concurrent command wins, `create` must raise AlreadyExists.

    Raises:
        Failure: it already exists with other settings.
    """
    from quorepo import errors

    if not exist_ok:
        return create(), False
    # Looking first keeps a full quota from failing a second run.
    found = _find_same(what, find)
    retried = False
    while found is None:
        try:
            return create(), False
        except errors.AlreadyExists:
            found = _find_same(what, find)
            if found is None and retried:
                raise
            retried = True  # the winner may be half done, as with a mirror's repository
    return found, True


def _find_same[Found](
    what: str, find: Callable[[], Iterable[tuple[Found, Comparison]]]
) -> Found | None:
    from quorepo import errors
    from quorepo.storage.errors import RENAMED_TO

    differences: list[str] = []
    try:
        for found, comparison in find():
            differences = [
                f"{name} is {_shown(stored)}, not {_shown(requested)}"
                for name, (stored, requested) in comparison.items()
                if stored != requested
            ]
            if not differences:
                return found
    except (errors.NotFound, errors.PermissionDenied) as error:
        # The attempt to create reports a missing path or right, but may take a former path.
        if RENAMED_TO in error.metadata:
            raise
    if differences:
        cause = f"{what} already exists with other settings: {'; '.join(differences)}"
        raise Failure(cause, unchanged=True)
    return None


def _shown(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, set):
        value = " ".join(sorted(value))
    if isinstance(value, int | float):
        return f"{value / DAY_S:.5g}d" if value >= DAY_S else f"{value:.12g}s"
    return str(value or "unset")


def lifetimes(
    start: datetime, end: datetime | None, requested_s: float | None, *, slack_s: float
) -> tuple[object, object]:
    """Returns the stored lifetime of an existing resource and the requested one, as the pair of
    values that `--exist-ok` compares; a difference of up to `slack_s` counts as equal.
    """
    stored_s = round((end - start).total_seconds()) if end else None
    if stored_s is not None and requested_s and abs(stored_s - requested_s) <= slack_s:
        return requested_s, requested_s
    return stored_s if end else "never", requested_s or "never"


def ref_globs(patterns: Iterable[str]) -> set[str]:
    """Normalizes ref patterns for comparison, as globs of full names."""
    from quorepo.rpc.edge.access.ref_patterns import globs_of

    globs = {glob.replace("**", "*") for one in patterns for glob in globs_of(one, with_tags=True)}
    return {"*"} if globs & {"*", "refs/*"} else globs


def plain_url(url: str) -> str:
    """Normalizes a URL for comparison, and drops its query, which may be secret."""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise click.UsageError("URL is not valid; nothing was tried") from None
    if "@" in parts.netloc:
        raise click.UsageError("URL must not have a user or a password; nothing was tried")
    host = parts.netloc.lower().removesuffix(":443" if parts.scheme == "https" else ":80")
    return f"{parts.scheme}://{host}{parts.path or '/'}"


def is_same_path(path: str, listed: str) -> bool:
    """Returns whether a path from the server's listing is the user's `path`, once that is
    normalized, rather than a path below it.
    """
    from quorepo.rpc.edge.request.rights import normalize_scope

    return listed == normalize_scope(path)
