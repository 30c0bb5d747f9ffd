"""Converts text from the character encodings that commit headers and git attributes name. Python's
codecs stand in for iconv.
"""

import codecs

# Codecs that no program writes files or commits in: they hide line ends, or take long.
_REFUSED = {"idna", "punycode", "raw-unicode-escape", "undefined", "unicode-escape", "utf-7"}


def codec_named(name: bytes) -> str | None:
    """Returns Python's name for a text encoding; None if it is unknown."""
    try:
        codec = codecs.lookup(name.decode("ascii").lower().replace("windows-", "cp")).name
        "".encode(codec)  # `zlib` and the like are codecs too
    except LookupError, ValueError:
        return None
    return None if codec in _REFUSED else codec


def in_utf8(encoding: bytes, *texts: bytes) -> list[bytes] | None:
    """Converts texts from `encoding` to UTF-8; returns None if the encoding is unknown or a text is
    not valid in it.
    """
    codec = codec_named(encoding)
    try:
        return None if codec is None else [text.decode(codec).encode() for text in texts]
    except ValueError:
        return None
