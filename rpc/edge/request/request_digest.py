"""Hashes a request's content, to distinguish a retry from another request that reuses its id.

Apply stores it with each result. It has up to three parts, in this order:

    exact  16 bytes  the messages as they were sent
    head    8 bytes  the first message, without what a retry may change
    whole   8 bytes  the same for all messages, however their content was split

A stream has no `whole` before its end. The *short form* has only `exact`, and stands for a request
whose three digests are equal. We store the long form, but older results may have the short one.
"""

import hashlib

_EXACT_BYTES = 16
_PART_BYTES = 8


def chained(digest: bytes, *pieces: bytes) -> bytes:
    """Extends a hash chain: hashes each piece together with the digest before it."""
    for piece in pieces:
        hasher = hashlib.sha256(digest)
        hasher.update(piece)
        digest = hasher.digest()[:_EXACT_BYTES]
    return digest


def joined(exact: bytes, head: bytes, whole: bytes) -> bytes:
    """Builds a streamed request's digest from three hashes: of its messages as sent, of its first
    message, and of its whole content; returns only `exact` if all are equal.
    """
    if exact == head == whole:
        return exact
    return exact[:_EXACT_BYTES] + head[:_PART_BYTES] + whole[:_PART_BYTES]


def long_form(digest: bytes) -> bytes:
    """Converts a request's digest from the short format (one hash) to the long one (three hashes);
    a long digest is returned unchanged.
    """
    return digest + 2 * digest[:_PART_BYTES] if len(digest) == _EXACT_BYTES else digest


def is_same_request(stored: bytes, asked: bytes) -> bool:
    """Returns whether two content hashes belong to the same request, comparing only as much of a
    streamed request as was received.
    """
    if stored[:_EXACT_BYTES] == asked[:_EXACT_BYTES]:
        return True
    first, second = (long_form(digest)[_EXACT_BYTES:] for digest in (stored, asked))
    return bool(first and second) and (first.startswith(second) or second.startswith(first))


def is_other_request(stored: bytes, asked: bytes) -> bool:
    """Returns whether a stored result's digest proves that it belongs to a different request."""
    if not stored or not asked or is_same_request(stored, asked):
        return False
    # An older release may have stored this very request, with another token or other chunks.
    may_vary = long_form(asked) != long_form(asked[:_EXACT_BYTES])
    return not (may_vary and len(stored) == _EXACT_BYTES)
