"""Translates a pattern in another tool's syntax into quorepo's patterns, as advice. It does no I/O.

It knows lists, the shell's braces, `**/`, and simple regular expressions. A wildcard cannot count,
so a translation may match more refs than the original.
"""

import re

_PATTERNS_MAX = 20
_SEPARATOR = re.compile(r"[,;|\s]+")
_GROUP = re.compile(r"\{([^{}()]*,[^{}()]*)\}|@?\((?:\?:)?([^{}()]*)\)([?*+]?)")
# `v1.*` and `v[0-9].*` are wildcards after a dot; `rel-.*` is not.
_REGULAR = re.compile(r"^/?\^|\$/?$|\\|[.\])]\+|\]\{\d|\)[?*]|(?<![\d\]*?])\.\*")
_ATOM = re.compile(r"(\\.|\[[^\]]+\]|.)(?:([?*+])|\{(\d+)(?:,\d*)?\})?")
_CLASSES = {r"\d": "[0-9]", r"\w": "?", r"\S": "?", "[^/]": "?"}


def translated(pattern: str) -> list[str]:
    """Translates a regex or another tool's glob into our patterns; empty for any other syntax.

    They may still be no valid patterns.
    """
    if re.search(r"\(\?(?!:)", pattern):  # no wildcard can look ahead or behind
        return []
    text, is_regular = pattern.strip(), bool(_REGULAR.search(pattern))
    if is_regular:
        text = re.sub(r"^/(.*)/$", r"\1", text)
        text = re.sub(r"\{(\d+),\d*\}", r"{\1}", text)  # this comma separates nothing
    choices = [each for whole in _without_groups(text) for each in _SEPARATOR.split(whole) if each]
    if is_regular:
        choices = [_ATOM.sub(_glob_of, _unanchored(each)) for each in choices]
    choices = [each.replace("[^", "[!") for each in choices]
    globs = [re.sub(r"\*+", "*", each) for glob in choices for each in _without_any_folders(glob)]
    globs = list(dict.fromkeys(globs))
    is_same = globs == [re.sub(r"\*+", "*", pattern)]
    return [] if is_same or len(globs) > _PATTERNS_MAX else globs


def _without_groups(text: str) -> list[str]:
    """One text for each choice of `{a,b}` and `(a|b)`, innermost first; none if too many."""
    texts = [text]
    while found := next(filter(None, map(_GROUP.search, texts)), None):
        braces, parentheses, repeat = found.groups()
        choices = braces.split(",") if braces else parentheses.split("|")
        if repeat in ("*", "+"):
            choices = [f"{choice}.*" for choice in choices]
        if repeat in ("*", "?"):
            choices.insert(0, "")
        old, at = found.string, texts.index(found.string)
        new = [old[: found.start()] + choice + old[found.end() :] for choice in choices]
        texts[at : at + 1] = new
        if len(texts) > _PATTERNS_MAX:
            return []
    return texts


def _unanchored(text: str) -> str:
    """Strips `^` and `$` from a regex. With only one of them, the other end gets `.*`."""
    start, end = text.startswith("^"), text.endswith("$")
    bare = text.removeprefix("^").removesuffix("$")
    return bare if start == end else f"{bare}.*" if start else f".*{bare}"


def _glob_of(found: re.Match[str]) -> str:
    atom, repeat, count = found.groups()
    if repeat in ("*", "?") or (count and not int(count)):
        return "*"
    if atom == "." and (repeat or count):
        return "?*"
    one = _CLASSES.get(atom) or atom.removeprefix("\\")
    return f"{one}*" if repeat or count else one


def _without_any_folders(glob: str) -> list[str]:
    """Expands `**/`, which in other tools also matches no folder at all, into plain globs."""
    before, found, after = glob.partition("**/")
    if not found:
        return [glob]
    after = after.replace("**/", "*")
    return [before + after] if after.startswith("*") else [before + after, f"{before}*/{after}"]
