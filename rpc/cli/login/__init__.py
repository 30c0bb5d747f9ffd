"""`quorepo login`, `logout` and `whoami`, and the credential helper for git."""
