"""Formats users' display names. Users often choose their own, so it never replaces the id."""

import json

_CHARACTERS_MAX = 100


def safe_label(name: str) -> str:
    """Escapes the unprintable characters of a name, and truncates it."""
    start = name.strip()[: _CHARACTERS_MAX + 1]
    label = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in start)
    return label if len(label) <= _CHARACTERS_MAX else label[: _CHARACTERS_MAX - 3] + "..."


def with_label(actor: str, label: str) -> str:
    """Formats a user's id and display name, as in `sso:8f14 ("Alice Doe")`."""
    return f"{actor} ({json.dumps(label, ensure_ascii=False)})" if label else actor
