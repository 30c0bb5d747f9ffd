"""Finds the old and the new version of each picture on a page of a diff."""

from typing import NamedTuple

from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.features.web.locations import PICTURE_BYTES_MAX, picture_type_of
from quorepo.storage.history.diff.changed_paths import Side
from quorepo.storage.history.diff.diff_pages import Content, FileDiff


class Picture(NamedTuple):
    """One version of a changed picture.

    If it cannot be shown, `obstacle` gives the reason: "large", "missing" or "merged".
    """

    is_new: bool
    path: bytes
    size: int
    obstacle: str


async def diff_pictures(
    lfs_files: LfsFiles, view: RepositoryView, files: list[FileDiff]
) -> dict[int, list[Picture]]:
    """Returns the versions of the changed pictures, by their file's number in the diff."""
    # A browser asks a fork for the new version, and its source for the old one.
    views = (view.foreign.own, view.foreign.source) if view.foreign else (view, view)
    found: dict[int, list[Picture]] = {}
    for is_new in (False, True):
        versions = [(file, *each) for file in files if (each := _version(file, is_new=is_new))]
        oids = {content.lfs_oid for _, _, content in versions if content.lfs_oid}
        stored = await lfs_files.sizes(views[is_new], oids) if oids else {}

        for file, side, content in versions:
            obstacle = ""
            if is_new and side.oid != file.in_commit:
                obstacle = "merged"
            elif content.lfs_oid and content.lfs_oid not in stored:
                obstacle = "missing"
            elif content.size > PICTURE_BYTES_MAX:
                obstacle = "large"
            picture = Picture(is_new, side.path, content.size, obstacle)
            found.setdefault(file.number, []).append(picture)
    return found


def _version(file: FileDiff, *, is_new: bool) -> tuple[Side, Content] | None:
    """Returns one side of a change if it is a picture. A text with a picture's name is none."""
    side, content = file.change.new if is_new else file.change.old, file.contents[is_new]
    if not (side and content and content.size and (media := picture_type_of(side.path))):
        return None
    is_picture = file.is_binary or file.is_left_out or content.lfs_oid or media == "image/svg+xml"
    return (side, content) if is_picture else None
