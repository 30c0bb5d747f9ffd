"""Restores single repositories from an archive through the public API. Runs in the CLI."""
