"""Parses and matches text as git does: commits, tags, encodings and search patterns."""
