"""`quorepo cluster`."""
