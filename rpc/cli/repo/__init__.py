"""`quorepo repo`."""
