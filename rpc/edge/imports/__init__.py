"""Repositories imported from other git servers: one process per import, reported as operations."""
