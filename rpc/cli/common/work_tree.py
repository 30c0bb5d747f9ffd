"""Gives text the encoding that it would have in a work tree, for a commit with `apply_attributes`.

Git stores a file with a `working-tree-encoding` in UTF-8, and `file get` and MCP read it so. The
node would garble that text when it comes back, because it decodes each content as `git add` does.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from quorepo.errors import InvalidArgument, NotFound
from quorepo.rpc.client.codecs import to_bytes

if TYPE_CHECKING:
    from quorepo import Client
    from quorepo.types import FileAction


def in_work_tree_encoding(
    client: Client, repository: str, branch: str | bytes, start: str, actions: Sequence[FileAction]
) -> Sequence[FileAction]:
    """Returns a commit's writes and deletions, with UTF-8 text in its `working-tree-encoding`.

    A new branch begins at `start`. Raises InvalidArgument if that encoding lacks a character.
    """
    contents = {to_bytes(action.path): action.content for action in actions}
    names = {name for path in contents for name in _attribute_files(path)}
    ref = b"refs/heads/" + to_bytes(branch).removeprefix(b"refs/heads/")
    stored = _first_existing(client, repository, [ref, start or "HEAD"], sorted(names))
    deleted = tuple(path + b"/" for path, content in contents.items() if content is None)
    files = {name: text for name, text in stored.items() if not name.startswith(deleted)}
    files |= {name: contents[name] or b"" for name in names & contents.keys()}
    if not any(b"working-tree-encoding" in text for text in files.values()):
        return actions

    # These take long to load, and few repositories need them.
    from quorepo.storage.history.files.attributes import Attributes
    from quorepo.storage.history.files.conversion import Conversion

    attributes = Attributes.of_files(files)

    def encoded(action: FileAction) -> FileAction:
        values = attributes.of(to_bytes(action.path))
        conversion = Conversion.of(values)
        text = _as_text(action.content or b"")
        if not (text and conversion.codec) or values.get(b"filter") == b"lfs":
            return action
        try:
            return dataclasses.replace(action, content=conversion.encoded(text))
        except ValueError as error:
            message = f"{action.path!r} can't be written in its working-tree-encoding: {error}"
            raise InvalidArgument.unsent(message) from None

    return [encoded(action) for action in actions]


def _attribute_files(path: bytes) -> Iterator[bytes]:
    """Yields the paths of the `.gitattributes` files that may apply to a path."""
    names = path.split(b"/")
    for depth in range(len(names)):
        yield b"/".join([*names[:depth], b".gitattributes"])


def _first_existing(
    client: Client, repository: str, revisions: Sequence[str | bytes], paths: Sequence[bytes]
) -> dict[bytes, bytes]:
    """Reads files at the first of `revisions` that exists; an empty repository has none."""
    for revision in revisions:
        with contextlib.suppress(NotFound, InvalidArgument):  # the commit names a bad path
            blobs = client.blobs.batch(repository, paths, revision)
            return {path: blob.data or b"" for path, blob in zip(paths, blobs, strict=True)}
    return {}


def _as_text(content: bytes) -> str:
    """Decodes UTF-8 text. Returns nothing for other content, which is in its encoding already."""
    with contextlib.suppress(UnicodeDecodeError):
        return "" if b"\0" in content else content.decode()
    return ""
