"""Pointers of Git LFS by hand, for tests that need no git-lfs."""

import hashlib


def oid(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def pointer(content: bytes) -> bytes:
    lines = b"version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize %d\n"
    return lines % (oid(content).hex().encode(), len(content))
