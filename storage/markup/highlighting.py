"""Highlights code with Pygments' lexers. The pages' styles give the classes their colours."""

import functools
import itertools
import re
from typing import Any

from pygments.lexer import Lexer
from pygments.lexers import find_lexer_class_by_name, find_lexer_class_for_filename
from pygments.token import Token
from pygments.util import ClassNotFound

from quorepo.storage.markup.escaping import code_html, token_html
from quorepo.storage.markup.right_to_left import isolate_code, isolate_sentences
from quorepo.storage.workers.cpu_time import CpuBudget, CpuTimeSpent

CLASSES = {
    Token.Comment: "t-comment",
    Token.Comment.Preproc: "t-keyword",
    Token.Comment.PreprocFile: "t-string",
    Token.Keyword: "t-keyword",
    Token.Keyword.Constant: "t-value",
    Token.Keyword.Type: "t-type",
    Token.Operator.Word: "t-keyword",
    Token.String: "t-string",
    Token.Number: "t-value",
    Token.Name.Attribute: "t-value",
    Token.Name.Builtin: "t-value",
    Token.Name.Constant: "t-value",
    Token.Name.Variable: "t-type",
    Token.Name.Class: "t-type",
    Token.Name.Exception: "t-type",
    Token.Name.Decorator: "t-name",
    Token.Name.Function: "t-name",
    Token.Name.Tag: "t-tag",
    Token.Generic.Heading: "t-name",
    Token.Generic.Subheading: "t-name",
    Token.Generic.Prompt: "t-comment",
    Token.Generic.Inserted: "t-tag",
    Token.Generic.Deleted: "t-keyword",
}
_INTERPRETER = re.compile(r"#! ?\S*/(?:env +(?:-\S+ +)*)?([a-z]+)")
_GUESSED_FROM = 1000  # characters, which decide among the languages that share an ending
# The languages that are prose, and their blocks of code. The tokens do not show where these end.
_CODE_BLOCKS = {
    "Markdown": r"(?m)^[ \t>]*+(`{3,}+|~{3,}+)[^`\n]*+\n(?:(?![ \t>]*+\1[`~ \t]*+$).*\n)*+.*",
    "reStructuredText": r"(?m)^( *+)(?:\.\. (?:code|code-block|sourcecode)::.*|(?!\.\. ).*::)\n"
    r"(?:\1[ \t].*\n|[ \t]*+\n)*+",
}


def highlight_file(name: str, lines: list[str], cpu_s: float) -> tuple[list[str], str]:
    """Returns the highlighted HTML of each line, and the name of the language. No lines if they
    cannot be highlighted in time.
    """
    with CpuBudget(cpu_s) as budget:
        try:
            return highlight_start(name, lines, len(lines), budget)
        except CpuTimeSpent:
            return [], ""


def highlight_start(
    name: str, lines: list[str], count: int, budget: CpuBudget
) -> tuple[list[str], str]:
    """Highlights at least the first `count` lines; returns their HTML and the name of the language.
    Raises CpuTimeSpent.
    """
    start = "\n".join(lines[:50])[:_GUESSED_FROM]
    kind = budget.call(find_lexer_class_for_filename, name, start)
    if kind is None and (interpreter := _INTERPRETER.match(start)):
        kind = _named(interpreter[1])
    if kind is None or kind.name == "Text only":
        return [], ""
    return budget.call(_lines, kind(stripnl=False), lines, count), kind.name


def highlight_fence(language: str, code: str, budget: CpuBudget) -> str:
    """Returns the highlighted HTML of a fenced code block, or plain escaped text once the CPU
    budget is spent.
    """
    lines, found = code.removesuffix("\n").split("\n"), []
    try:
        if language and (kind := budget.call(_named, language)):
            found = budget.call(_lines, kind(stripnl=False), lines, len(lines))
    except CpuTimeSpent:
        found = []
    return "\n".join(found or map(code_html, lines))


@functools.lru_cache(maxsize=256)
def _named(language: str) -> Any:
    try:
        return find_lexer_class_by_name(language)
    except ClassNotFound:
        return None


@functools.cache
def _class_of(kind: Any) -> str:
    return "" if kind is None else CLASSES.get(kind) or _class_of(kind.parent)


def _lines(lexer: Lexer, lines: list[str], count: int) -> list[str]:
    """Returns the HTML of `count` lines or more; none if the lexer changed the text, as some do."""
    text = "\n".join(lines) + "\n"
    pieces, seen = [], []
    for name, tokens in itertools.groupby(lexer.get_tokens(text), lambda t: _class_of(t[0])):
        seen.append(value := "".join(token[1] for token in tokens))
        escaped = token_html(value)
        if name:
            parts = escaped.split("\n")
            escaped = "\n".join(part and f'<span class="{name}">{part}</span>' for part in parts)
        pieces.append(escaped)
        if (count := count - value.count("\n")) <= 0:
            is_unchanged = text.startswith("".join(seen))
            return _isolated(lexer.name, text, "".join(pieces))[:-1] if is_unchanged else []
    return []


def _isolated(language: str, text: str, html: str) -> list[str]:
    """Splits the HTML of a text's start into lines, and isolates their right-to-left words."""
    if html.isascii() or language not in _CODE_BLOCKS:
        return isolate_code(html).split("\n")

    def blanked(block: re.Match[str]) -> str:
        first, line_end, rest = block[0].partition("\n")
        return first + line_end + "\n" * rest.count("\n")

    # Only comments count in a block, since one without a known language is coloured as a string.
    prose = re.sub(_CODE_BLOCKS[language], blanked, text).split("\n")
    return [
        isolate_sentences(line) if is_prose else isolate_code(line, ("t-comment",))
        for line, is_prose in zip(html.split("\n"), prose, strict=False)
    ]
