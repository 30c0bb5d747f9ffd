"""Chooses the refs and the HEAD of a fork that takes only some refs. It does no I/O."""

import dataclasses
from collections.abc import Mapping, Sequence

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.access.ref_patterns import compile_patterns, globs_of, is_literal, prefixes_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.writes.ref_parts import default_branch
from quorepo.storage.errors import NotFound


@dataclasses.dataclass(frozen=True, slots=True)
class ForkRefs:
    """Selects the refs and the HEAD that a fork takes from its source.

    The selection consists of patterns, so it can also be applied to later revisions of the source.
    """

    patterns: tuple[str, ...]
    hidden: tuple[bytes, ...]  # never taken, so that a refusal betrays no hidden ref
    head: bytes = b""  # empty: the fork has no branch

    @classmethod
    def choose(
        cls, view: RepositoryView, patterns: Sequence[str], hidden: tuple[bytes, ...]
    ) -> tuple[ForkRefs, dict[bytes, bytes]]:
        """Matches the patterns against the source's refs, and returns the selection and the
        matching refs. Blocks.

        Raises NotFound for a name that the source lacks, or if no ref is left. As in `git fetch`,
        one wildcard among others may match nothing.
        """
        head = b"" if view.row.detached_head or is_hidden(view.head, hidden) else view.head
        named = head.decode(errors="replace") or "HEAD"
        meant = {pattern: named if pattern == "HEAD" else pattern for pattern in patterns}
        choice = cls(tuple(meant.values()), hidden)
        refs = choice.among(view.refs)
        for given, pattern in meant.items():
            if not refs or (is_literal(pattern) and refs.keys().isdisjoint(prefixes_of(pattern))):
                raise NotFound(
                    f"no ref of {view.path!r} matches {given!r}",
                    next_step="name a branch, a tag or a pattern such as 'release/*'; "
                    "`quorepo ref list` shows the refs",
                )
        head = head if head in refs else default_branch(list(refs))
        return dataclasses.replace(choice, head=head), refs

    def among(self, refs: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Returns those of `refs` that the fork takes: they match its patterns and are not hidden.
        Blocks.
        """
        matches = compile_patterns(*self.patterns, with_tags=True).match
        return {n: oid for n, oid in refs.items() if matches(n) and not is_hidden(n, self.hidden)}

    def message(self) -> log_pb2.SomeRefs:
        """Converts the fork's ref patterns, hidden prefixes and HEAD to their message in the Raft
        log.
        """
        globs = [glob for pattern in self.patterns for glob in globs_of(pattern, with_tags=True)]
        return log_pb2.SomeRefs(globs=globs, hidden=self.hidden, head=self.head)
