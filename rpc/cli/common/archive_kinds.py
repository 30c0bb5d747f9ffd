"""Chooses an archive's format by the output file's extension, as `git archive -o` does."""

from collections.abc import Collection
from typing import TYPE_CHECKING

from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure

if TYPE_CHECKING:
    from quorepo.types import ArchiveKind


_KINDS: dict[str, ArchiveKind] = {"tar": "tar", "tgz": "tar.gz", "gz": "tar.gz", "zip": "zip"}
_ENDINGS = {*_KINDS, "7z", "bz2", "lz", "lz4", "lzma", "rar", "tbz", "tbz2", "txz", "xz", "zst"}


def kind_of(file: str, kinds: Collection[ArchiveKind]) -> ArchiveKind:
    """Returns the format that a file name's extension stands for; by default tar.gz.

    Raises:
        Failure: that format is not one of `kinds`.
    """
    _, dot, ending = file.lower().rpartition(".")
    kind = _KINDS.get(ending) if dot and ending in _ENDINGS else "tar.gz"
    if kind is None or kind not in kinds:
        raise Failure(
            f"{file!r} asks for the format {ending}, which this command does not write; "
            "nothing was written",
            next_step=f"end the name in {' or '.join(f'.{kind}' for kind in kinds)}",
            exit_code=EXIT_USAGE,
        )
    return kind
