"""Finds the new refs that would share a name with a protected ref. Pure.

Two refs are *rivals* if one name can mean both, such as `main` for a branch and a tag. git and the
API then take the first in the order of gitrevisions(7), and `git push` may refuse the name.
"""

from __future__ import annotations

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
    """Yields (new name, rival, the rule that protects either). All `rules` protect refs.

    A rival that does not exist counts only where it is sure to come. Otherwise a rule for all tags
    would forbid every branch. A rule that protects only files allows rivals if it covers both and
    neither is the default branch: whichever the name means, only editors have changed its files.
    """
    taken = {_HEAD, head}
    named = {name: rule for rule in rules for name in rule.literal_names}

    lenient = [rule for rule in rules if rule.protects_only_files]
    default_names = {_HEAD, head, coming_head}

    def rule_of(name: bytes, exempt: Sequence[RefRule] = ()) -> RefRule | None:
        meant = (name, head) if name == _HEAD else (name,)
        matching = (rule for rule in rules if any(map(rule.matches, meant)))
        return next((rule for rule in matching if rule not in exempt), None)

    def allowing(*pair: bytes) -> list[RefRule]:
        if not default_names.isdisjoint(pair):
            return []
        return [rule for rule in lenient if all(map(rule.matches, pair))]

    def against(name: bytes, rival: bytes, is_spelled_out: bool) -> RefRule | None:
        if rival in taken or exists(rival):
            exempt = allowing(name, rival)
            return rule_of(rival, exempt) or rule_of(name, exempt)
        if is_spelled_out:
            return rule_of(rival, allowing(name, rival))
        return None if name in named else named.get(rival)

    # Of two new rivals, the protected ref gets the name; of two protected refs, the branch.
    for name in sorted(names, key=lambda n: (not rule_of(n), not n.startswith(_BRANCHES))):
        for rival, is_spelled_out in rivals(name):
            if rule := against(name, rival, is_spelled_out):
                yield name, rival, rule
                break
        else:
            taken.add(name)


def rivals(name: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yields the refs that share a short name with `name`.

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
