"""`quorepo access`."""
