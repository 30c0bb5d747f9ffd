"""Decodes the text files that users give us: tokens, keys, certificates, configuration and patches.

A file is UTF-8 unless its byte order mark says otherwise, as after PowerShell's `>`. Nothing is
guessed.
"""

import codecs

# UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_MARKS = {
    "UTF-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "UTF-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}


class UndecodableText(ValueError):
    """Raised for a file that is not valid in its encoding.

    The message continues a sentence that names the file. It quotes no content, which may be secret.
    """

    def __init__(self, cause: str) -> None:
        super().__init__(f"{cause}; save it as UTF-8")


def bom_encoding(content: bytes) -> str | None:
    """Returns `UTF-16` or `UTF-32` if the content begins with that byte order mark."""
    return next((name for name, marks in _MARKS.items() if content.startswith(marks)), None)


def as_utf8(content: bytes) -> bytes:
    """Converts a file with a byte order mark to UTF-8 without one. Raises UndecodableText.

    Other content is returned unchecked: a patch, or the text around PEM, may have any bytes.
    """
    encoding = bom_encoding(content)
    if encoding is None:
        return content.removeprefix(codecs.BOM_UTF8)

    try:
        return content.decode(encoding).encode()
    except UnicodeDecodeError:
        cause = f"has a {encoding} byte order mark but is not valid {encoding}"
        raise UndecodableText(cause) from None


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decodes a text file as UTF-8, or in the encoding that its byte order mark names. `errors` is
    as in `bytes.decode`. Raises UndecodableText.
    """
    content = as_utf8(content)
    if b"\0" in content:  # valid UTF-8, but the caller's parser would name a wrong cause
        raise UndecodableText("is binary, or UTF-16 without a byte order mark")

    try:
        return content.decode(errors=errors)
    except UnicodeDecodeError as error:
        raise UndecodableText(f"is not UTF-8 at byte {error.start}") from None
