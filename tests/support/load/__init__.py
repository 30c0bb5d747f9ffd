"""Clients that keep a cluster busy and judge its answers."""
