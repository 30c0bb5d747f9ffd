"""The read path for every protocol: a repository at one revision, and queries about it."""
