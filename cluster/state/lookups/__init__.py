"""The SQL queries on a group's state that only readers use, never the state machine.

Those that apply uses too are in machine/lookups.
"""
