"""`quorepo tier`."""
