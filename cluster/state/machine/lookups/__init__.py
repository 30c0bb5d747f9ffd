"""The SQL queries that both the state machine and readers of the state use.

What apply calls must be deterministic.
"""
