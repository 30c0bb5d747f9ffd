"""The base of a section of a node's configuration, for sections in `cluster/` and in `rpc/`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationInfo


def _absolute(path: Path, info: ValidationInfo) -> Path:
    """Makes a path absolute, starting from the folder of the configuration file.

    Links are resolved, except those of a Secret or ConfigMap of Kubernetes: they lead into a folder
    `..TIME`, which the next update removes.
    """
    base = (info.context or {}).get("base", Path.cwd())
    named = Path(base / path.expanduser()).absolute()
    resolved = named.resolve()
    return named if any(part.startswith("..") for part in resolved.parts) else resolved


AbsolutePath = Annotated[Path, AfterValidator(_absolute)]


class Section(BaseModel):
    """The base class of a configuration section. It is frozen and refuses unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid")
