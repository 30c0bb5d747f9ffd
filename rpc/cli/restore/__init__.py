"""`quorepo restore`, and the restore of single repositories through the public API."""
