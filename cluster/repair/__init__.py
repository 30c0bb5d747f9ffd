"""Finds damage in the state of a replica, and replaces that state with a sound snapshot."""
