"""The public API, quorepo.v1: its transports and its services."""
