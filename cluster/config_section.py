"""The base of a section of a node's configuration, for sections in `cluster/` and in `rpc/`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationInfo


def _absolute(path: Path, info: ValidationInfo) -> Path:
    """Relative paths are relative to the file that holds them, not to where the process started."""
    base = (info.context or {}).get("base", Path.cwd())
    return Path(base / path.expanduser()).resolve()


AbsolutePath = Annotated[Path, AfterValidator(_absolute)]


class Section(BaseModel):
    """A section of the file. It is frozen and refuses unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid")
