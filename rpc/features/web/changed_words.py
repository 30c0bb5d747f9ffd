"""Marks the words in which removed lines differ from the added lines that replace them.

It works on lines that are already HTML, and only adds tags between their words. So the colours
stay, and the escaping has seen each invisible character together with its neighbours.
"""

import itertools
import re
import unicodedata

from quorepo.storage.markup.escaping import token_html

_BLOCK_LENGTH_MAX = 20_000  # of the HTML of both sides; comparing them may take quadratic time
_PAGE_LENGTH_MAX = 200_000
_BLOCK_COST = 200  # in characters, for calling libgit2
_COMMON_SHARE_MIN = 1 / 3  # of the shorter side; below it, the lines were rewritten

_UNSEEN = r'<span class="t-unseen"[^>]*>[^<]*</span>'  # counts as one character
_TEXT_OR_TAG = re.compile(rf"((?:{_UNSEEN}|[^<])+)|(<[^>]*>)")
# These scripts put no spaces between words, so their characters are compared one by one.
_ALPHABETS = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Myanmar and Khmer
_HAN_AND_HIRAGANA = r"\u3005-\u3007\u3040-\u309f\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"
_KATAKANA = r"\u30a1-\u30fa\u30fc-\u30ff\uff66-\uff9f"  # a run of them is a word
_UNSPACED = re.compile(rf"[{_ALPHABETS}{_HAN_AND_HIRAGANA}{_KATAKANA}]")
_OF_ALPHABET = re.compile(rf"[{_ALPHABETS}]")
_BY_CHANCE_MAX = 2  # so many letters of an alphabet are often equal in different words
# Thai and Lao vowels that are written before their consonant, and signs that stack the next one.
_BINDS_NEXT = re.compile(r"[\u0e40-\u0e44\u0ec0-\u0ec4\u1039\u17d2]")
_WORD = re.compile(
    rf"{_UNSEEN}|&#?\w+;|[^\W{_ALPHABETS}{_HAN_AND_HIRAGANA}{_KATAKANA}]+|[{_KATAKANA}]+|[ \t]+"
    r"|[\U0001f1e6-\U0001f1ff]{2}|.",
    re.DOTALL,
)
_JOINERS = ("\u200c", "\u200d")
# Joiners, skin tones, the tags of a flag, and the Thai and Lao vowels that follow their consonant.
# Variation selectors are combining marks.
_EXTENDER = re.compile(
    r"[\u200c\u200d\U0001f3fb-\U0001f3ff\U000e0020-\U000e007f\u0e30-\u0e33\u0eb0-\u0eb3]"
)


class ChangedWords:
    """Highlights the changed words within the lines of a diff, up to a limit on the text compared
    for one web page.
    """

    def __init__(self, *, ignores_space: bool) -> None:
        self._ignores_space = ignores_space
        self._left = _PAGE_LENGTH_MAX

    def marked(self, removed: list[str], added: list[str]) -> list[str]:
        """Returns the HTML of the removed and then the added lines, with all changes marked.

        Lines that are too long, or have little in common, get no mark at all.
        """
        length = sum(map(len, removed + added)) + len(removed + added)
        if not (removed and added) or length > min(_BLOCK_LENGTH_MAX, self._left):
            return removed + added
        self._left -= length + _BLOCK_COST

        old, new = (_TEXT_OR_TAG.findall("\n".join(lines)) for lines in (removed, added))
        old_words, new_words = (_words("".join(text for text, _ in side)) for side in (old, new))
        gone, come = _changed(old_words, new_words)

        common = _letters([word for at, word in enumerate(old_words) if at not in gone])
        if common < _COMMON_SHARE_MIN * min(_letters(old_words), _letters(new_words)):
            return removed + added

        old_html = _with_marks(old, self._ranges(old_words, gone))
        new_html = _with_marks(new, self._ranges(new_words, come))
        return old_html.split("\n") + new_html.split("\n")

    def _ranges(self, words: list[str], changed: set[int]) -> list[tuple[int, int]]:
        """Returns where marks start and end in the text. One mark spans neighbouring words."""
        starts = [0, *itertools.accumulate(map(len, words))]
        ranges: list[tuple[int, int]] = []
        last = -1
        for at in sorted(changed):
            word = words[at]
            if word == "\n" or (self._ignores_space and not word.strip(" \t")):
                continue
            is_adjacent = bool(ranges) and not "".join(words[last + 1 : at]).strip(" \t")
            start = ranges.pop()[0] if is_adjacent else starts[at]
            ranges.append((start, starts[at + 1]))
            last = at
        return ranges


def with_mark(html: str, start: int, end: int) -> str:
    """Highlights the characters from `start` to `end` in a line of HTML. The offsets count its
    escaped text, but not its tags.
    """
    return _with_marks(_TEXT_OR_TAG.findall(html), [(start, end)] if start < end else [])


def with_marked_match(html: str, match: str, mark_id: str) -> str:
    """Highlights the first occurrence of the text `match` in a line of HTML, as the target of the
    fragment `mark_id`.
    """
    text = "".join(text for text, _ in _TEXT_OR_TAG.findall(html))

    # A match must not begin within an entity, or within the mark of an invisible character.
    for found in re.finditer(rf"({re.escape(token_html(match))})|&#?\w+;|{_UNSEEN}", text):
        if found[1]:
            return with_mark(html, *found.span()).replace("<mark>", f'<mark id="{mark_id}">', 1)
    return html


def _is_by_chance(gap: list[str]) -> bool:
    """Returns whether the equal words between two changes are only letters of different words."""
    return len(gap) <= _BY_CHANCE_MAX and all(map(_OF_ALPHABET.match, gap))


def _words(text: str) -> list[str]:
    """Splits escaped text into words, never within what a reader sees as one character."""
    pieces: list[str] = _WORD.findall(text)
    if text.isascii():
        return pieces

    words: list[str] = []
    for piece in pieces:
        if words and _belong_together(words[-1][-1], piece[0]):
            words[-1] += piece
        else:
            words.append(piece)
    return words


def _belong_together(before: str, after: str) -> bool:
    if "\n" in (before, after):
        return False
    if before in _JOINERS or _is_combining(after) or _EXTENDER.match(after):
        return True
    if _UNSPACED.match(before) or _UNSPACED.match(after):
        return bool(_BINDS_NEXT.match(before) and _OF_ALPHABET.match(after))
    return _is_combining(before) and after.isalnum()  # such as the consonant after a virama


def _is_combining(character: str) -> bool:
    return unicodedata.category(character).startswith("M")


def _letters(words: list[str]) -> int:
    """Returns the length of the words without white space. An escaped character counts once."""
    return sum(1 if word[0] in "<&" else len(word.strip()) for word in words)


def _changed(old: list[str], new: list[str]) -> tuple[set[int], set[int]]:
    """Returns the positions of the words that only the old side has, and only the new side."""
    from quorepo.storage.history.diff.hunks import hunks  # loads pygit2, which is slow

    def as_lines(words: list[str]) -> bytes:
        return "".join(word.removesuffix("\n") + "\n" for word in words).encode()

    gone: set[int] = set()
    come: set[int] = set()
    old_end = new_end = 0
    for old_line, old_count, new_line, new_count in hunks(as_lines(old), as_lines(new)):
        # Lines count from 1, and an empty side names the line before it.
        old_start, new_start = old_line - bool(old_count), new_line - bool(new_count)
        if (gone or come) and _is_by_chance(old[old_end:old_start]):
            gone.update(range(old_end, old_start))
            come.update(range(new_end, new_start))

        old_end, new_end = old_start + old_count, new_start + new_count
        gone.update(range(old_start, old_end))
        come.update(range(new_start, new_end))
    return gone, come


def _with_marks(parts: list[tuple[str, str]], ranges: list[tuple[int, int]]) -> str:
    """Joins texts and tags, with marks around the ranges. A mark ends before a colour's tag."""
    pending, html, offset = ranges[::-1], [], 0
    for text, tag in parts:
        done = 0
        while text and pending and pending[-1][0] < offset + len(text):
            start, end = (max(0, at - offset) for at in pending[-1])
            html.append(f"{text[done:start]}<mark>{text[start:end]}</mark>")
            done = end
            if end > len(text):
                break
            pending.pop()
        html.append(text[done:] + tag)
        offset += len(text)
    return "".join(html)
