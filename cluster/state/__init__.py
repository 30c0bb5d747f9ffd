"""A group's replicated state: the deterministic state machine, its SQLite database, and the readers
of that database.
"""
