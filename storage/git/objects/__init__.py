"""Parses and encodes the binary formats of git trees, deltas and pack entries."""
