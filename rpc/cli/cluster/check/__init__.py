"""`quorepo cluster check`: tests a running cluster from outside, as its clients use it."""
