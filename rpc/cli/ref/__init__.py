"""`quorepo ref`."""
