"""`quorepo transfer`."""
