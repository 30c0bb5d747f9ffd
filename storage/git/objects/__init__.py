"""The contents of trees, deltas and pack entries."""
