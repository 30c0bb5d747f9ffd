"""Walks commits: logs, counts, merge bases, and the last commits of a folder's entries."""
