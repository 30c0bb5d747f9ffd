"""Pointers of Git LFS by hand, for tests that need no git-lfs."""

import hashlib

WITHOUT_FILES = "--push-option=allow-missing-lfs"  # for `git push`


def oid(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def pointer(content: bytes) -> bytes:
    lines = b"version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize %d\n"
    return lines % (oid(content).hex().encode(), len(content))
