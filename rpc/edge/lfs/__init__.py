"""Git LFS for every protocol: a repository's files, their transfers, and the tokens for those."""
