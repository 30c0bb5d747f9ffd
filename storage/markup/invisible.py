"""Finds invisible and bidirectional control characters in text, except where ordinary writing needs
them.

A language model or a compiler reads them, so every page must show them to a reviewer.
"""

import re
from collections.abc import Callable

_RUN = re.compile(
    # Controls except tab and line feed, other line ends, and bytes that are not UTF-8.
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff"
    # Unicode's property Default_Ignorable_Code_Point.
    r"\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u202a-\u202e\u2060-\u206f"
    r"\u3164\ufe00-\ufe0f\ufeff\uffa0\ufff0-\ufff8\U0001bca0-\U0001bca3\U0001d173-\U0001d17a"
    r"\U000e0000-\U000e0fff"
    # Annotation marks and the object placeholder, which browsers do not draw either.
    r"\ufff9-\ufffc]+"
)

# Whole blocks, so that future emoji are included.
_EMOJI = (
    r"[\xa9\xae\u203c\u2049\u2122\u2139\u2194-\u21aa\u231a-\u23fa\u24c2\u25aa-\u27bf\u2934\u2935"
    r"\u2b05-\u2b55\u3030\u303d\u3297\u3299\U0001f000-\U0001faff]"
)
_ARABIC = r"[\u0620-\u06ff\u0750-\u077f\u0870-\u08ff]"
# Arabic, Syriac, N'Ko, the Indic scripts, Myanmar, Khmer and Mongolian.
_JOINING = r"[\u0620-\u0dff\u1000-\u109f\u1780-\u18af]"
# England, Scotland and Wales. Any other tags after a flag could spell a message.
_FLAG_TAGS = "|".join(
    "".join(chr(0xE0000 + ord(letter)) for letter in f"{region}\x7f")
    for region in ("gbeng", "gbsct", "gbwls")
)
_ORDINARY = re.compile(
    rf"(?<={_EMOJI})\ufe0f?\u200d(?={_EMOJI})"  # two emoji that form one
    rf"|(?<={_EMOJI})[\ufe0e\ufe0f]"  # an emoji as text or in colour
    r"|(?<=[0-9#*])\ufe0f(?=\u20e3)"  # a keycap
    rf"|(?<=\U0001f3f4)(?:{_FLAG_TAGS})"
    rf"|(?<={_JOINING})[\u200c\u200d](?![0-9A-Za-z_])"
    rf"|(?<=[0-9A-Za-z])\u200c(?={_ARABIC})"  # a Persian suffix after a Latin word
    r"|(?<=[\u1820-\u18aa])[\u180b-\u180f]"  # the form of a Mongolian letter
)


def replace_invisible(text: str, shown: Callable[[str], str]) -> str:
    """Replaces each invisible character with `shown(character)`, unless ordinary text needs it."""

    def replacement(run: re.Match[str]) -> str:
        return run[0] if _is_ordinary(run) else "".join(map(shown, run[0]))

    return _RUN.sub(replacement, text)


def has_invisible(text: str) -> bool:
    """Returns whether a text has an invisible or bidirectional control character that ordinary
    writing does not need.
    """
    return not all(map(_is_ordinary, _RUN.finditer(text)))


def _is_ordinary(run: re.Match[str]) -> bool:
    """Whether the visible neighbours explain the whole run. A longer run could carry data."""
    needed = _ORDINARY.match(run.string, run.start())
    return needed is not None and needed.end() == run.end()
