"""Saves a new user's token in a file, for `quorepo user add --save-token`.

The token is on disk, as FILE.REQUEST_ID.pending, before the cluster learns its digest. It gets the
name FILE once the user exists. So no failure loses a valid token, and FILE is never partial.
"""

import contextlib
import glob
import os
from collections.abc import Callable, Container
from pathlib import Path
from typing import TYPE_CHECKING

from quorepo.rpc.cli.common.failures import EXIT_PARTLY, Failure
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.common.tokens import new_token, token_digest
from quorepo.storage.text_files import UndecodableText, decode_text

if TYPE_CHECKING:
    from quorepo.types import NewCredential


def write_private(path: Path, token: str) -> None:
    """Writes a token to a new file of mode 0600, and syncs it. Raises OSError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w", encoding="utf-8", newline="\n") as file:
        file.write(f"{token}\n")
        file.flush()
        os.fsync(descriptor)


def save_new_token(
    path: Path, request_id: str, add: Callable[[str], NewCredential]
) -> NewCredential:
    """Generates an access token, registers it with the cluster by calling `add`, and saves it in
    the new file `path`.

    A retry uses the same token.
    """
    from quorepo import errors

    if os.path.lexists(path):
        raise errors.AlreadyExists(f"{str(path)!r} already exists, and is never overwritten")
    pending = Path(f"{path}.{request_id}.pending")
    try:
        is_retry = pending.exists()
        if not is_retry:
            write_private(pending, new_token())
        token = _read(pending)
    except OSError as error:
        raise Failure(f"cannot write {str(path)!r}: {error.strerror}; nothing was tried") from error
    try:
        made = add(token)
    except BaseException as error:
        if isinstance(error, errors.ApiError) and error.conclusion == "rejected" and not is_retry:
            pending.unlink()
        else:
            note(f"keep {pending}: it may hold the token of the user")
        raise
    _publish(pending, path, token)
    return made


def has_saved_token(path: Path, token_ids: Container[str]) -> bool:
    """Returns whether `path` holds one of the tokens `token_ids`; False if it does not exist.

    It first finishes the save of an interrupted or concurrent `user add --save-token`.

    Raises:
        Failure: the file is unreadable, or holds none of these tokens.
    """
    try:
        for pending in path.parent.glob(f"{glob.escape(path.name)}.*.pending"):
            with contextlib.suppress(FileNotFoundError):  # its own run has just finished
                token = _read(pending)
                if _id(token) in token_ids:
                    _publish(pending, path, token)
        if _id(_read(path)) in token_ids:
            return True
    except FileNotFoundError:
        return False
    except OSError as error:
        raise Failure(f"cannot read the token file: {error}", unchanged=True) from error
    raise Failure(
        f"the user exists, but {str(path)!r} holds none of its valid tokens",
        unchanged=True,
        next_step="see quorepo user token create --help",
    )


def _publish(pending: Path, path: Path, token: str) -> None:
    try:
        try:
            os.link(pending, path)  # unlike a rename, it never replaces a file
        except FileExistsError, FileNotFoundError:
            if _read(path) != token:  # else a concurrent run was first
                raise
        pending.unlink(missing_ok=True)
    except OSError as error:
        cause = f"the user was added, but its token stays in {str(pending)!r}: {error}"
        raise Failure(cause, exit_code=EXIT_PARTLY) from error


def _read(path: Path) -> str:
    try:
        return decode_text(path.read_bytes()).strip()
    except UndecodableText as error:
        raise Failure(f"the token file {str(path)!r} {error}") from None


def _id(token: str) -> str:
    return token_digest(token).hex()[:16]
