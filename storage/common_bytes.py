"""Finds the length of the common prefix and the common suffix of two byte strings.

It compares blocks and bisects, so that the interpreter's native comparison does the work.
"""

_PIECE_BYTES = 16 * 1024
_XOR_BYTES_MAX = 256  # so few bytes are compared faster as two numbers


def common_prefix_length(one: bytes, other: bytes) -> int:
    """Returns the length of the common prefix of two byte strings."""
    low, high = 0, min(len(one), len(other))
    while high - low > _XOR_BYTES_MAX:
        # By pieces that fit into the processor's cache, and then by halves.
        middle = min(low + _PIECE_BYTES, (low + high + 1) // 2)
        if one.startswith(other[low:middle], low):
            low = middle
        else:
            high = middle - 1
    difference = int.from_bytes(one[low:high]) ^ int.from_bytes(other[low:high])
    return high - (difference.bit_length() + 7) // 8


def common_suffix_length(one: bytes, other: bytes, at_most: int) -> int:
    """Returns the length of the common suffix of two byte strings, up to `at_most`."""
    low, high = 0, at_most
    while high - low > _XOR_BYTES_MAX:
        middle = min(low + _PIECE_BYTES, (low + high + 1) // 2)
        if one.endswith(other[len(other) - middle : len(other) - low], 0, len(one) - low):
            low = middle
        else:
            high = middle - 1
    difference = int.from_bytes(one[len(one) - high : len(one) - low], "little")
    difference ^= int.from_bytes(other[len(other) - high : len(other) - low], "little")
    return high - (difference.bit_length() + 7) // 8
