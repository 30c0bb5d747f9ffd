"""The queries that apply shares with readers. What apply calls must be deterministic."""
