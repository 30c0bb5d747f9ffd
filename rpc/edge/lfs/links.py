"""The address of a repository's LFS API."""

from urllib.parse import quote


def lfs_url(base_url: str, path: str) -> str:
    """Returns the URL below which git-lfs finds the batch API and the locks of
    a normalized path."""
    return f"{base_url}/{quote(path)}.git/info/lfs"
