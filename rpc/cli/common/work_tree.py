"""Applies `.gitattributes` to the reads and writes of the command and MCP, as in a work tree.

Git stores a file with a `working-tree-encoding` in UTF-8, and `file get` and MCP read it so. The
node would garble that text when it comes back, because it decodes each content as `git add` does.
"""

import contextlib
import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from quorepo.errors import InvalidArgument, NotFound, Unavailable
from quorepo.rpc.client.codecs import to_bytes
from quorepo.rpc.client.content_codecs import blob_oid
from quorepo.storage.git.objects.tree_modes import LINK
from quorepo.storage.lfs_pointer import POINTER_BYTES, parse_pointer

if TYPE_CHECKING:
    from quorepo import Client
    from quorepo.types import BatchBlob, FileAction, TreeEntry

_READS_MAX = 5


def checked_out(
    client: Client, repository: str, path: str, revision: str
) -> tuple[TreeEntry, bool]:
    """Returns a file's entry, and whether a checkout replaces its blob with an LFS file.

    A pointer outside `filter=lfs` stays text. Raises NotFound, InvalidArgument for a folder, or
    Unavailable if pushes keep changing the file.
    """
    for _ in range(_READS_MAX):
        entry = client.commits.entry(repository, path, revision)
        (small,) = client.blobs.batch(
            repository, [blob_oid(entry)], revision, blob_bytes_max=POINTER_BYTES[-1]
        )
        if entry.mode == LINK or not parse_pointer(small.data or b""):
            return entry, False

        from quorepo.storage.history.files.attributes import Attributes  # takes long to load

        names = list(_attribute_files(entry.path))
        again, *blobs = client.blobs.batch(repository, [entry.path, *names], revision)
        if again.oid == entry.oid:  # else the branch has moved, and the attributes may not apply
            attributes = Attributes.of_files(_contents(names, blobs))
            return entry, attributes.of(entry.path).get(b"filter") == b"lfs"

    message = f"{path!r} keeps changing; try again, or name a commit"
    raise Unavailable(message, reason="UNAVAILABLE", code="UNAVAILABLE")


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
            return _contents(paths, client.blobs.batch(repository, paths, revision))
    return {}


def _contents(paths: Sequence[bytes], blobs: Iterable[BatchBlob]) -> dict[bytes, bytes]:
    """Returns each path's content; that of a missing file is empty."""
    return {path: blob.data or b"" for path, blob in zip(paths, blobs, strict=True)}


def _as_text(content: bytes) -> str:
    """Decodes UTF-8 text. Returns nothing for other content, which is in its encoding already."""
    with contextlib.suppress(UnicodeDecodeError):
        return "" if b"\0" in content else content.decode()
    return ""
