"""`quorepo backup`."""
