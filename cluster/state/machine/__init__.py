"""The deterministic state machine: `apply.py`, and everything in cluster/state that it imports."""
