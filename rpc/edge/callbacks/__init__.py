"""HTTP callbacks through which a forge decides on changes of refs, and on unknown callers."""
