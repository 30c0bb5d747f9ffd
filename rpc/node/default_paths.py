"""A node's default location: `quorepo init` writes there, and the other commands read there."""

DEFAULT_FOLDER = "/var/lib/quorepo"
DEFAULT_CONFIG = f"{DEFAULT_FOLDER}/quorepo.toml"
