"""Detects corruption in a replica's SQLite state, and replaces that state with an intact snapshot
from a peer.
"""
