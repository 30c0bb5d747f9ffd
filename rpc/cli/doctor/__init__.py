"""`quorepo doctor`: checks that this machine can run its node, and that nodes reach each other."""
