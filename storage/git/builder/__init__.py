"""Negotiates a fetch and builds its pack."""
