"""What a release offered and this program does not: of commands, Python names and documents."""

from typing import Any


def lost(old: Any, new: Any, where: str = "") -> list[str]:
    """Each promise of `old` that `new` does not keep; there may be more in it.

    A dictionary promises its keys, a list its members, and None nothing. Some say how a thing is
    used: `needs` may only become less, `by_position` only longer, at its end, and `choices` more.
    """
    if old is None:
        return []
    if isinstance(old, dict) and isinstance(new, dict):
        return [
            broken
            for key, value in old.items()
            for broken in (
                _lost_of_use(key, value, new[key], where)
                if key in new
                else [f"{where}: no {key!r} any more"]
            )
        ]
    if isinstance(old, list) and isinstance(new, list):
        return [f"{where}: no {member!r} any more" for member in old if member not in new]
    return [] if old == new else [f"{where}: {new!r} in place of {old!r}"]


def _lost_of_use(key: str, old: Any, new: Any, where: str) -> list[str]:
    if key == "needs":
        return [f"{where}: needs {more!r} now" for more in new if more not in old]
    if key == "by_position" and new[: len(old)] != old:
        return [f"{where}: takes {new} in place of {old}"]
    if key == "choices" and new == "any":
        return []
    return lost(old, new, f"{where} {key}".strip())


def shape(document: Any) -> Any:
    """The keys of a JSON document and the kinds of its values; all members of a list together."""
    if isinstance(document, dict):
        return {key: shape(value) for key, value in document.items()}
    if isinstance(document, list):
        together: dict[str, Any] = {}
        for member in document:
            _add(together, {"[]": shape(member)})
        return together
    if document is None:
        return None
    return "number" if type(document) in (int, float) else type(document).__name__


def _add(known: dict[str, Any], more: dict[str, Any]) -> None:
    for key, value in more.items():
        if isinstance(value, dict) and isinstance(known.get(key), dict):
            _add(known[key], value)
        elif known.get(key) is None:
            known[key] = value


def changed(old: Any, new: Any, where: str = "") -> list[str]:
    """Returns the values of a JSON document that differ now. New keys are no change."""
    if isinstance(old, dict) and isinstance(new, dict):
        pairs = [(key, value, new.get(key)) for key, value in old.items()]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = list(zip(range(len(old)), old, new, strict=True))
    else:
        return [] if old == new else [f"{where}: {new!r} in place of {old!r}"]
    return [one for key, was, now in pairs for one in changed(was, now, f"{where}.{key}")]
