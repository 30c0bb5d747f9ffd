"""Merging and pruning packs, and the check of a pack that replaces others."""
