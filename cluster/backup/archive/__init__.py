"""The backup archive: state snapshots (bases), the log after them, and their packs.

See DESIGN.md.
"""
