"""Writes a tree as a tar or zip file, and a history as a bundle."""
