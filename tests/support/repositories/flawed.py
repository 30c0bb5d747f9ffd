"""Commits that git's fsck refuses, made in a work tree."""

import re


def commit_without_email(work):
    """Returns a commit with the harmless flaw `missingEmail`."""
    work.commit("first")
    text = re.sub("<.*> ", "", work.git("cat-file", "commit", "HEAD").stdout)
    return _stored(work, "commit", text.encode())


def commit_with_dot_git(work):
    """Returns a commit with the flaw `hasDotgit`, which can harm a checkout."""
    blob = _stored(work, "blob", b"content")
    tree = _stored(work, "tree", b"100644 .git\0" + bytes.fromhex(blob))
    return work.git("commit-tree", "-m", "flawed", tree).stdout.strip()


def _stored(work, kind, content):
    (work.path / "flawed").write_bytes(content)
    return work.git("hash-object", "-w", "-t", kind, "--literally", "flawed").stdout.strip()
