"""`quorepo user`."""
