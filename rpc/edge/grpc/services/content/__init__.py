"""The services for a repository's content: blobs, commits, diffs, LFS files and packs."""
