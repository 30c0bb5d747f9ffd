"""Splits a commit or a tag into its signature and the bytes that were signed, as git does.

Follows gitformat-signature(5). Works on the stored bytes: an object that was parsed and written
again may differ from what was signed. Verifies nothing.
"""

import re

# A header continues in the lines that begin with a space.
_COMMIT_HEADERS = re.compile(rb"^gpgsig.*?(?:\n(?! )|\Z)", re.MULTILINE | re.DOTALL)
_TAG_HEADERS = re.compile(rb"^gpgsig(?:-sha256)? .*?(?:\n(?! )|\Z)", re.MULTILINE | re.DOTALL)
_HEADER_BY_HASH_BYTES = {20: b"gpgsig ", 32: b"gpgsig-sha256 "}
_ARMORS = (b"PGP SIGNATURE", b"PGP MESSAGE", b"SIGNED MESSAGE", b"SSH SIGNATURE")


def split_commit(content: bytes, hash_bytes: int) -> tuple[bytes, bytes]:
    """Splits a commit into (signed bytes, signature).

    A signature for the other object format is part of neither.
    """
    headers, rest = _headers_and_rest(content)
    own = _HEADER_BY_HASH_BYTES[hash_bytes]
    signature = b"".join(
        header[0].removeprefix(own).replace(b"\n ", b"\n")
        for header in _COMMIT_HEADERS.finditer(headers)
        if header[0].startswith(own)
    )
    return _COMMIT_HEADERS.sub(b"", headers) + rest, signature


def with_signature(payload: bytes, signature: bytes, hash_bytes: int) -> bytes:
    """Inserts a signature header into a commit's payload. It is the inverse of `split_commit`."""
    headers, rest = _headers_and_rest(payload)
    folded = signature.rstrip(b"\n").replace(b"\n", b"\n ")
    return headers + _HEADER_BY_HASH_BYTES[hash_bytes] + folded + b"\n" + rest


def split_tag(content: bytes) -> tuple[bytes, bytes]:
    """Splits a tag into (signed bytes, signature).

    A signature for the other object format is part of neither.
    """
    # The last one counts: the message may quote others.
    last = max(content.rfind(b"\n-----BEGIN %b-----" % armor) for armor in _ARMORS)
    start = last + 1 or len(content)
    headers, rest = _headers_and_rest(content[:start])
    return _TAG_HEADERS.sub(b"", headers) + rest, content[start:]


def _headers_and_rest(content: bytes) -> tuple[bytes, bytes]:
    end = content.find(b"\n\n") + 1 or len(content)
    return content[:end], content[end:]
