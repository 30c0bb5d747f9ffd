"""The base class and the path types for the sections of a node's configuration file."""

import os
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationInfo


def _absolute(path: Path, info: ValidationInfo) -> Path:
    """Makes a path absolute, relative to the configuration file. Symlinks are not resolved."""
    base = (info.context or {}).get("base", Path.cwd())
    named = Path(base / path.expanduser()).absolute()
    short = Path(os.path.normpath(named))  # differs in meaning if `..` follows a link
    return short if short.resolve() == named.resolve() else named


def resolve_links(path: Path) -> Path:
    """Resolves symbolic links, except those in a mounted Kubernetes Secret or ConfigMap.

    Those lead into a folder `..TIME`, which the next update removes.
    """
    resolved = path.resolve()
    return path if any(part.startswith("..") for part in resolved.parts) else resolved


# For a file that a running node reads again: tools such as certbot replace it by moving a link.
ReloadedPath = Annotated[Path, AfterValidator(_absolute)]
AbsolutePath = Annotated[ReloadedPath, AfterValidator(resolve_links)]


class Section(BaseModel):
    """The base class of a configuration section. It is frozen and refuses unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid")
