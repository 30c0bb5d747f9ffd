"""The deterministic code: `apply.py`, and all of cluster/state that it imports."""
