"""Counts the existing refs that a rule's pattern matches, for the response of SetRule."""

import contextlib
import time
from collections.abc import Iterator

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.access.ref_patterns import DEFAULT_BRANCH, prefixes_of, refs_of_rule
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import Resource

_COUNTING_S = 2.0  # a rule on `/` must not wait for all refs of a cluster
_PAGE_SIZE = 1000


def count_matches(
    states: States, resource: Resource, pattern: str, hidden: tuple[bytes, ...]
) -> tuple[int, bool]:
    """Returns how many refs match the pattern, and whether the count ran out of time. Blocks."""
    refs = refs_of_rule(pattern, None)
    count, ends = 0, time.monotonic() + _COUNTING_S
    with (
        contextlib.closing(
            StateReader(states.layout(GROUP_DIRECTORY), states.changes)
        ) as directory,
        contextlib.closing(StateReader(states.layout(GROUP_STORAGE), states.changes)) as storage,
    ):
        for repository_id in _repositories(directory, resource):
            for names in _pages(storage, repository_id, pattern):
                count += sum(bool(refs.match(n)) and not is_hidden(n, hidden) for n in names)
                if time.monotonic() > ends:
                    return count, True
    return count, False


def _repositories(directory: StateReader, resource: Resource) -> Iterator[str]:
    if resource.repository_id:
        yield resource.repository_id
        return
    after = ""
    while rows := directory.paths(after, _PAGE_SIZE, resource.path.removeprefix("/")):
        yield from (row.repository_id for row in rows)
        after = rows[-1].path


def _pages(storage: StateReader, repository_id: str, pattern: str) -> Iterator[list[bytes]]:
    """Yields pages of the ref names that may match a pattern.

    It also yields empty pages, so that the caller can check its deadline.
    """
    if pattern == "HEAD":  # it is no row of the refs
        yield [b"HEAD"]
        return
    if pattern == DEFAULT_BRANCH:
        row = storage.repository(repository_id)
        yield [row.head] if row and storage.ref(repository_id, row.head) else []
        return
    for start in prefixes_of(pattern):
        after = b""
        while True:
            names = [row.name for row in storage.refs(repository_id, start, after, _PAGE_SIZE)]
            yield names
            if len(names) < _PAGE_SIZE:
                break
            after = names[-1]
