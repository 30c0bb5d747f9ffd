"""Ref names that break clones, and a way to store them as an older release did."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from quorepo.rpc.edge.writes import push_checks

BREAKING = {
    "branch HEAD": "refs/heads/HEAD",  # as the default branch, it fails `git checkout -b`
    "tag HEAD": "refs/tags/HEAD",  # fails `git checkout -b`
    "below HEAD": "refs/heads/HEAD/x",  # this and the next two fail `git pull`
    "long file": "refs/tags/" + "x" * 251,
    "long folder": "refs/heads/" + "é" * 128 + "/a",
    "long note": "refs/notes/" + "x" * 251,  # fails the fetches of `git clone --mirror`
}


@contextlib.contextmanager
def accepting_all_names() -> Iterator[None]:
    """Lets pushes and pull mirrors of this process's edges create those refs."""
    with mock.patch.object(push_checks, "check_clonable_name", return_value=None):
        yield
