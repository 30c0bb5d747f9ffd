"""`quorepo node`."""
