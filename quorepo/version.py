"""The version of quorepo, in a module that every layer may import."""

__version__ = "0.16.0"
