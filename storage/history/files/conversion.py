"""Converts files between the repository and a work tree: line ends, `$Id$` and encoding.

Does what git without configuration does on Linux (gitattributes(5)). Never runs a filter.
"""

import codecs
import contextlib
import re
from dataclasses import dataclass

from quorepo.storage.history.files.attributes import Values
from quorepo.storage.history.text.encodings import codec_named

# All that `Conversion.of` reads.
CONVERSION_ATTRIBUTES = frozenset({b"text", b"crlf", b"eol", b"ident", b"working-tree-encoding"})

_CONTROLS = bytes({*range(32), 127} - set(b"\b\t\n\f\r\x1b"))
# An id with a space inside belongs to another system, and a checkout leaves it alone.
_OWN_IDENT = re.compile(rb"\$Id(?::(?:[^$\n](?:[^$\n ]*[^$\n])?)?)?\$")
_ANY_IDENT = re.compile(rb"\$Id:[^$\n]*\$")
_WITH_BOM = re.compile(rb"utf-?16(le|be)-bom")


@dataclass(frozen=True, slots=True)
class Conversion:
    """The conversion of line ends, `$Id$` and encoding that a path's git attributes ask for.

    The default converts nothing.
    """

    is_text: bool = False
    is_auto: bool = False  # text unless the content looks binary
    wants_crlf: bool = False
    has_ident: bool = False
    encoding: bytes = b""  # of the work tree, in lower case; empty for UTF-8

    @classmethod
    def of(cls, values: Values) -> Conversion:
        """Derives the conversion from a path's attributes. `crlf` is the older name of `text`."""
        known = (True, False, b"input", b"auto")
        text = next((v for v in map(values.get, (b"text", b"crlf")) if v in known), None)
        eol = None if text is False else values.get(b"eol")
        encoding = values.get(b"working-tree-encoding")
        if not isinstance(encoding, bytes) or codec_named(encoding) == "utf-8":
            encoding = b""
        return cls(
            is_text=bool(text) or eol in (b"lf", b"crlf"),
            is_auto=text == b"auto",
            wants_crlf=eol == b"crlf",
            has_ident=values.get(b"ident") is True,
            encoding=encoding.lower(),
        )

    @property
    def codec(self) -> str | None:
        """Python's codec name for the path's `working-tree-encoding`; None if that is unset or
        unknown.
        """
        if marked := _WITH_BOM.fullmatch(self.encoding):
            return f"utf-16-{marked[1].decode()}"
        # iconv also knows the spellings UTF16LE and UCS-2LE.
        name = re.sub(
            rb"^(?:utf-?(16|32)|ucs-?2)", lambda m: b"utf-" + (m[1] or b"16"), self.encoding
        )
        return codec_named(name) if name else None

    def to_work_tree(self, content: bytes, oid: bytes) -> bytes:
        """Converts the blob `oid` as a checkout does.

        Content that cannot be encoded stays in UTF-8.
        """
        if self.has_ident:
            content = _OWN_IDENT.sub(b"$Id: %b $" % oid.hex().encode(), content)
        if self.wants_crlf and not (self.is_auto and (b"\r" in content or _looks_binary(content))):
            content = content.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
        if content and self.encoding and self.codec:
            with contextlib.suppress(ValueError):
                content = self.encoded(content.decode())
        return content

    def encoded(self, text: str) -> bytes:
        """Returns text in the work tree's encoding. Raises ValueError if that lacks a character."""
        mark = "\ufeff" if _WITH_BOM.fullmatch(self.encoding) else ""
        return (mark + text).encode(self.codec or "utf-8")

    def to_repository(self, content: bytes, before: bytes) -> bytes:
        """Converts a file as `git add` does. `before` is the file's previous blob.

        Raises ValueError if the encoding is unknown or the content is not in it.
        """
        if content and self.encoding:
            content = self._decoded(content).encode()
        keeps_crlf = self.is_auto and b"\r\n" in before and not _looks_binary(before)
        if self.is_text and not keeps_crlf and not (self.is_auto and _looks_binary(content)):
            content = content.replace(b"\r\n", b"\n")
        return _ANY_IDENT.sub(b"$Id$", content) if self.has_ident else content

    def _decoded(self, content: bytes) -> str:
        codec = self.codec
        if codec is None:
            raise ValueError("the encoding is unknown")
        if _WITH_BOM.fullmatch(self.encoding):
            return content.decode("utf-16")
        if codec.startswith(("utf-16", "utf-32")):
            marks = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
            names_order = codec.endswith(("le", "be"))
            if content.startswith(marks) == names_order:
                raise ValueError(
                    f"a byte order mark is {'not allowed' if names_order else 'needed'}"
                )
        return content.decode(codec)


def _looks_binary(content: bytes) -> bool:
    """The guess of `text=auto`: a NUL, a lone CR, or one control character in 128."""
    returns = content.count(b"\r")
    if b"\0" in content or returns != content.count(b"\r\n"):
        return True
    others = len(content.translate(None, _CONTROLS))
    controls = len(content) - others - content.endswith(b"\x1a")
    return (others - returns - content.count(b"\n")) // 128 < controls
