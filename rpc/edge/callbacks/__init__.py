"""A say for a forge: HTTP callbacks that decide on changes of refs, and on unknown callers."""
