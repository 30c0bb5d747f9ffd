"""`export-subst`: expands `$Format:…$` with the placeholders of git's pretty formats.

As in git, an unknown placeholder stays as it is. So do two that are meant for a terminal;
storage/DESIGN.md names them.
"""

import functools
import re
import textwrap
from collections.abc import Callable

from quorepo.storage.git.objects.tree_modes import REGULAR
from quorepo.storage.history.archives.commit_names import Refs, abbreviated, decorations, describe
from quorepo.storage.history.history_source import History
from quorepo.storage.history.text.commit_fields import fields_of, trailers

_FORMAT = re.compile(rb"\$Format:([^$]*)\$")
_PLACEHOLDER = re.compile(
    rb"%%|%(?P<magic>[-+ ]?)(?:"
    rb"(?P<align><|>|><)(?P<to_column>\|?)\((?P<width>[1-9]\d{0,3})(?:,(?P<cut>[lm]?)trunc)?\)"
    rb"|w\((?P<wrap>(?:\d{1,4}(?:,\d{1,4}){0,2})?)\)"
    rb"|\((?P<call>describe|decorate|trailers)(?::(?P<options>[^()]*))?\)"
    rb"|(?P<color>C(?:red|green|blue|reset|\((?!always,)[^()]*\)))"
    rb"|(?P<name>x[0-9a-fA-F]{2}|[acgG][A-Za-z?]|[A-Za-z]))"
)
_LITERAL = re.compile(rb"%(?:x([0-9a-fA-F]{2})|(n)|%)")
# An archive has no reflog, and no keys to check a signature with.
_CONSTANTS = {
    **dict.fromkeys(b"gd gD gs gn gN ge gE GG GS GK GF GP".split(), b""),
    b"GT": b"undefined",
    b"m": b">",
    b"n": b"\n",
}
_FLAGS = {b"tags", b"only", b"unfold", b"keyonly", b"valueonly"}
_BOOLEANS = {
    **dict.fromkeys((b"true", b"yes", b"on", b"1"), True),
    **dict.fromkeys((b"false", b"no", b"off", b"0", b""), False),
}
_OPTIONS = {
    b"describe": {b"tags", b"abbrev", b"match", b"exclude"},
    b"decorate": {b"prefix", b"suffix", b"separator", b"pointer", b"tag"},
    b"trailers": {b"key", b"separator", b"key_value_separator", *_FLAGS} - {b"tags"},
}


class Substitution:
    """Expands `$Format:…$` (git's export-subst) in the files of one tar or zip download.

    It calls `grown` with the size of each expansion, and `grown` may raise.
    """

    def __init__(
        self, history: History, commit: bytes, refs: Refs, grown: Callable[[int], None]
    ) -> None:
        self._history, self._commit, self._refs, self._grown = history, commit, refs, grown
        self._has_described = False

    def expand(self, content: bytes) -> bytes:
        """Returns the content of a file with all formats expanded."""
        out, position = bytearray(), 0
        for found in _FORMAT.finditer(content):
            out += content[position : found.start()]
            self._format(found[1].partition(b"\0")[0], out)
            position = found.end()
        return bytes(out + content[position:])

    def _format(self, text: bytes, out: bytearray) -> None:
        """Appends the expansion of one format to `out`."""
        padding: re.Match[bytes] | None = None  # applies to the next value only
        wrap, wrap_start = b"", len(out)  # applies until the next `%w`

        position = 0
        for found in _PLACEHOLDER.finditer(text):
            out += text[position : found.start()]
            position = found.end()

            if found["align"]:
                padding = found
            elif found["wrap"] is not None:
                self._wrap(out, wrap_start, wrap)
                wrap, wrap_start = found["wrap"], len(out)
            elif found[0] == b"%%":
                out += b"%"
            elif not found["color"]:
                value = self._value(found)
                if value is None:
                    out += found[0]
                    continue
                if padding:
                    value = _padded(value, padding, out)
                    padding = None
                self._grown(len(value))
                _append(out, value, found["magic"])

        out += text[position:]
        self._wrap(out, wrap_start, wrap)

    def _wrap(self, out: bytearray, start: int, arguments: bytes) -> None:
        """Wraps the text after `start`, as `%w(width,first,rest)` asks."""
        width, first, rest, *_ = (*map(int, re.findall(rb"\d+", arguments)), 0, 0, 0)
        if not (width or first or rest):
            return
        text = out[start:].decode("utf-8", "surrogateescape")
        lines = text.removesuffix("\n").split("\n")
        if width:
            wrapper = textwrap.TextWrapper(
                width, " " * first, " " * rest, break_long_words=False, break_on_hyphens=False
            )
            # A line end before a letter or a digit is only a space.
            paragraphs, lines = re.sub(r"(?<=[^\n])\n(?=[A-Za-z0-9])", " ", "\n".join(lines)), []
            self._grown(max(first, rest) * len(text.split()))
            for paragraph in paragraphs.split("\n"):
                lines += wrapper.wrap(paragraph) or [""]
                wrapper.initial_indent = wrapper.subsequent_indent
        elif text:
            self._grown(max(first, rest) * len(lines))
            lines = [" " * (rest if number else first) + line for number, line in enumerate(lines)]
        wrapped = "\n".join(lines) + "\n" * text.endswith("\n")
        out[start:] = wrapped.encode("utf-8", "surrogateescape")

    def _value(self, found: re.Match[bytes]) -> bytes | None:
        name = found["name"]
        if name is None:
            return self._call(found["call"], found["options"] or b"")
        if name in (b"d", b"D"):
            return self._call(b"decorate", b"" if name == b"d" else b"prefix=,suffix=")
        return _literal(b"%" + name) if len(name) == 3 else self._fields.get(name)

    @functools.cached_property
    def _fields(self) -> dict[bytes, bytes]:
        history, commit = self._history, self._commit
        tree = history.root_of(commit)[1]
        entry = history.named(tree, b".mailmap")
        is_file = entry is not None and entry[0] in REGULAR
        fields = fields_of(
            history.read(commit)[1], history.blob(entry[1]) if entry and is_file else b""
        )
        for name, oids in ((b"H", [commit]), (b"T", [tree]), (b"P", history.parents_of(commit))):
            fields[name] = b" ".join(oid.hex().encode() for oid in oids)
            fields[name.lower()] = b" ".join(abbreviated(history, oid) for oid in oids)
        return {**_CONSTANTS, **fields}

    def _call(self, name: bytes, arguments: bytes) -> bytes | None:
        """Expands `%(name:key=value,flag)`; returns None if git would not understand it."""
        parsed = _parse_options(name, arguments)
        if parsed is None:
            return None
        options, lists = parsed

        if name == b"trailers":
            return trailers(self._fields[b"b"], lists[b"key"], options)

        texts = {key: value for key, value in options.items() if isinstance(value, bytes)}
        if name == b"decorate":
            return self._decorate(texts)

        digits = texts.get(b"abbrev")
        if self._has_described or not (digits is None or re.fullmatch(rb"\d{1,9}", digits)):
            return None
        self._has_described = True  # git allows one in an archive, because it walks the history
        return describe(
            self._history,
            self._refs,
            self._commit,
            lightweight=bool(options.get(b"tags")),
            digits=None if digits is None else int(digits),
            match=lists[b"match"],
            exclude=lists[b"exclude"],
        )

    def _decorate(self, options: dict[bytes, bytes]) -> bytes:
        """Expands `%(decorate)`, which is empty if no ref points to the commit."""
        pointer = options.get(b"pointer", b" -> ")
        tag = options.get(b"tag", b"tag: ")
        labels = decorations(self._refs, self._commit, pointer, tag)

        joined = options.get(b"separator", b", ").join(labels)
        if not joined:
            return b""
        return options.get(b"prefix", b" (") + joined + options.get(b"suffix", b")")


def _parse_options(
    name: bytes, arguments: bytes
) -> tuple[dict[bytes, bytes | bool], dict[bytes, list[bytes]]] | None:
    """Returns the single and the repeatable options of `%(name:…)`; None if one is invalid."""
    options: dict[bytes, bytes | bool] = {}
    lists: dict[bytes, list[bytes]] = {b"match": [], b"exclude": [], b"key": []}
    for word in filter(None, arguments.split(b",")):
        key, equals, value = word.partition(b"=")
        if key not in _OPTIONS[name] or (key in _FLAGS and value.lower() not in _BOOLEANS):
            return None

        if key in lists:
            lists[key].append(value)
        elif key in _FLAGS:
            options[key] = not equals or _BOOLEANS[value.lower()]
        else:
            options[key] = _literal(value)
    return options, lists


def _append(out: bytearray, value: bytes, magic: bytes) -> None:
    """Appends a placeholder's value. `magic` is the sign after its `%`, if any.

    `+` puts a newline before a value that is not empty, and a space puts a space there. `-` removes
    the newlines before an empty value.
    """
    if value:
        out += {b"+": b"\n", b" ": b" "}.get(magic, b"") + value
    elif magic == b"-":
        while out.endswith(b"\n"):
            out.pop()


def _literal(text: bytes) -> bytes:
    """Expands `%n`, `%%` and `%x2c`."""
    return _LITERAL.sub(
        lambda m: bytes.fromhex(m[1].decode()) if m[1] else b"\n" if m[2] else b"%", text
    )


def _padded(value: bytes, padding: re.Match[bytes], out: bytearray) -> bytes:
    """Pads or truncates a value for `%<(N)`, `%>(N)` and `%><(N)`.

    Each character counts as one column.
    """
    text, width = value.decode("utf-8", "surrogateescape"), int(padding["width"])
    if padding["to_column"]:
        width -= len(out[out.rfind(b"\n") + 1 :].decode("utf-8", "surrogateescape"))
    if len(text) > width and padding["cut"] is not None:
        kept = max(0, width - 2)
        left = {b"": kept, b"l": 0, b"m": kept // 2}[padding["cut"]]
        text = text[:left] + ".." + text[len(text) - (kept - left) :]
    gap = max(0, width - len(text))
    before = {b"<": 0, b">": gap, b"><": gap // 2}[padding["align"]]
    return (" " * before + text + " " * (gap - before)).encode("utf-8", "surrogateescape")
