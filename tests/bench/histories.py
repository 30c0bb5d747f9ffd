"""Queries about the history of a repository on this machine."""

from bisect import bisect_left

from support.git import git


def lines_of(source, *arguments):
    """Returns the words of a git command's output."""
    return git(*arguments, cwd=source, timeout_s=600).stdout.split()


def behind(source, line, commits, spare=0):
    """Returns the index in `line`, a list of first parents, from which its first commit is so many
    commits ahead. At least `spare` older ones follow that index."""

    def ahead(oid):
        return int(lines_of(source, "rev-list", "--count", f"{oid}..{line[0]}")[0])

    return bisect_left(line, commits, hi=min(commits, len(line) - spare - 1), key=ahead)
