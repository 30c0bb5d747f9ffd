"""Histories and packs for tests."""
