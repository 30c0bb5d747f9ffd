"""A node's default location: `quorepo init` writes there, and the other commands read there."""

from __future__ import annotations

DEFAULT_FOLDER = "/var/lib/quorepo"
DEFAULT_CONFIG = f"{DEFAULT_FOLDER}/quorepo.toml"
