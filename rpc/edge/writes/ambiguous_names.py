"""Finds the new refs whose short name would be ambiguous with a protected ref's. It does no I/O.

Two refs are *rivals* if one name can mean both, such as `main` for a branch and a tag. git and the
API then take the first in the order of gitrevisions(7), and `git push` may refuse the name.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from quorepo.rpc.edge.access.ref_rules import RefRule

_HEAD, _BRANCHES, _TAGS = b"HEAD", b"refs/heads/", b"refs/tags/"
_IN_A_CLONE = b"refs/remotes/origin/"
_AFFIXES = (  # what git puts before and after a name
    (b"", b""),
    (b"refs/", b""),
    (_TAGS, b""),
    (_BRANCHES, b""),
    (b"refs/remotes/", b""),
    (b"refs/remotes/", b"/HEAD"),
)


def ambiguous(
    names: Iterable[bytes],
    exists: Callable[[bytes], bool],
    head: bytes,
    rules: Sequence[RefRule],
    coming_head: bytes = b"",
) -> Iterator[tuple[bytes, bytes, RefRule]]:
    """Finds the new refs whose short name another ref has too, such as a tag `main`, and yields
    (new ref, other ref, the rule that protects either). All `rules` protect refs.

    `head` is the default branch, and `coming_head` the one that the new refs make the default.
    """
    namespace = _Namespace(exists, head, rules, coming_head)
    for name in sorted(names, key=namespace.rank):
        if conflict := namespace.conflict(name):
            yield name, *conflict
        else:
            namespace.add(name)


def rivals(name: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yields the full ref names that could share a short name with `name`, such as `refs/tags/main`
    for `refs/heads/main`.

    Each comes with whether that short name spells out the ref's kind, as `heads/main` does.
    """
    for start, end in _AFFIXES:
        if not (name.startswith(start) and name.endswith(end)):
            continue
        short = name.removeprefix(start).removesuffix(end)
        for before, after in _AFFIXES:
            rival = before + short + after
            if rival == name or not (rival == _HEAD or rival.startswith(b"refs/")):
                continue
            if start == _TAGS and rival.startswith(_IN_A_CLONE):  # a clone has the tags too
                branch = rival.removeprefix(_IN_A_CLONE)
                yield branch if branch == _HEAD else _BRANCHES + branch, True
            has_kind = before == b"refs/" and rival.startswith((_BRANCHES, _TAGS))
            yield rival, has_kind or not before


class _Namespace:
    """The refs of a repository, with the new ones that were allowed so far."""

    def __init__(
        self,
        exists: Callable[[bytes], bool],
        head: bytes,
        rules: Sequence[RefRule],
        coming_head: bytes,
    ) -> None:
        self._exists = exists
        self._head = head
        self._rules = rules
        self._taken = {_HEAD, head}  # these count even if they do not exist yet
        self._default_names = {_HEAD, head, coming_head}
        self._rule_naming = {name: rule for rule in rules for name in rule.literal_names}
        self._file_rules = [rule for rule in rules if rule.protects_only_files]

    def rank(self, name: bytes) -> tuple[bool, bool]:
        """Orders new rivals by who gets the name: a protected ref first, and then a branch."""
        return not self._protecting(name), not name.startswith(_BRANCHES)

    def add(self, name: bytes) -> None:
        """Counts a new ref as existing."""
        self._taken.add(name)

    def conflict(self, name: bytes) -> tuple[bytes, RefRule] | None:
        """Returns the first rival beside which a rule forbids a new ref, and that rule."""
        for rival, is_spelled_out in rivals(name):
            if rule := self._forbidding(name, rival, is_spelled_out):
                return rival, rule
        return None

    def _forbidding(self, name: bytes, rival: bytes, is_spelled_out: bool) -> RefRule | None:
        """Returns a rule that forbids a new ref because of this rival.

        A rival that does not exist counts only where it is sure to come: the new name spells it
        out, or a rule names it. Otherwise a rule for all tags would forbid every branch.
        """
        if rival in self._taken or self._exists(rival):
            exempt = self._allowing(name, rival)
            return self._protecting(rival, exempt) or self._protecting(name, exempt)
        if is_spelled_out:
            return self._protecting(rival, self._allowing(name, rival))

        # If rules name both, the first to come gets the name.
        return None if name in self._rule_naming else self._rule_naming.get(rival)

    def _protecting(self, name: bytes, exempt: Sequence[RefRule] = ()) -> RefRule | None:
        """Returns the first rule for a ref that is not `exempt`. HEAD also means its branch."""
        meant = (name, self._head) if name == _HEAD else (name,)
        matching = (rule for rule in self._rules if any(map(rule.matches, meant)))
        return next((rule for rule in matching if rule not in exempt), None)

    def _allowing(self, *pair: bytes) -> list[RefRule]:
        """Returns the rules that let two refs share a name, unless one is the default branch.

        Such a rule protects only files, and covers both refs: whichever the name means, only
        editors have changed its files.
        """
        if not self._default_names.isdisjoint(pair):
            return []
        return [rule for rule in self._file_rules if all(map(rule.matches, pair))]
