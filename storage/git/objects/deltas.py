"""Computes deltas, for fetches and for merged packs. Format: gitformat-pack(5).

It finds the byte ranges that two versions of an object have in common.

A few bytes of the target are looked up in the base, and each match is extended both ways by the
interpreter's native comparison. So the cost follows the edits, and the content needs no lines. Most
matches closely follow the previous one; a table of the base's blocks finds the others.
"""

import functools
import re
from collections.abc import Iterator
from itertools import accumulate

from quorepo.storage.common_bytes import common_prefix_length, common_suffix_length

# Larger objects get no new deltas. A merge stores a file's newest version whole, so a fetch must be
# able to make every delta that a merge has reversed.
DELTA_OBJECT_BYTES_MAX = 32 << 20
# Compressed sizes of the entries that a fetch may replace by a new delta.
DELTA_ENTRY_BYTES_MIN = 512
POOR_DELTA_BYTES_MIN = 8192  # git fast-import makes such deltas, of unrelated files
LARGE_ENTRY_BYTES_MIN = 14_000  # a small change of such a file is always sent as a delta

_COPY_BYTES_MIN, _COPY_BYTES_MAX = 8, 0xFFFF
_INSERT_BYTES_MAX = 127
_OFFSET_MAX = 0xFFFFFFFF
_PROBE_BYTES = 16  # the shortest match, as in git
_SAMPLES = 12
_NEAR_BYTES = 2048
_NEAR_MISSES_MAX = 4  # enough to pass an object id in a tree
_SCANS_MAX = 24  # together they take about as long as building the table
_SURROUNDING_SCANS_MAX = 8
_REACH_PER_LOST_BYTE = 16
_FAR_PROBE_BYTES = 48  # lock files and manifests repeat shorter texts everywhere
_BLOCKS_MAX = 1 << 17  # in the table; a larger base has gaps between them
_SURE_MATCH_BYTES = 128  # a shorter match may be chance, and does not predict the next one
# Beyond the free probes, each one must be paid for with this many bytes of the target.
_FREE_PROBES, _BYTES_PER_PROBE = 500, 24
_IS_NONZERO = bytes(map(bool, range(256)))
_COPY_FLAGS = {bytes(n >> bit & 1 for bit in range(6)): bytes([0x80 | n]) for n in range(64)}


def may_be_similar(base: bytes, target: bytes, hits_min: int = 1) -> bool:
    """Estimates whether `base` is a useful delta base: whether it contains at least `hits_min` of
    twelve samples of `target`. It is far quicker than a delta, and by default seldom misses a base
    that has a quarter of the target.
    """
    starts = range(0, max(1, len(target) - _PROBE_BYTES), 1 + len(target) // _SAMPLES)
    hits = (target[start : start + _PROBE_BYTES] in base for start in starts)
    return hits_min in accumulate(map(int, hits))


def make_delta(base: bytes, target: bytes, probes_max: int | None = None) -> bytes:
    """Returns a delta that turns `base` into `target`. With `probes_max` it looks up no more places
    than that, and inserts what it had to skip.
    """
    head = common_prefix_length(base, target)
    tail = common_suffix_length(base, target, min(len(base), len(target)) - head)
    writer = _DeltaWriter(len(base), len(target))
    writer.copy(0, head)
    _write_matches(writer, base, target[head : len(target) - tail], head, probes_max)
    writer.copy(len(base) - tail, tail)
    return writer.finish()


def reverse_delta(delta: bytes, base: bytes) -> bytes:
    """Returns a delta that turns the result of `delta` back into `base`; `delta` must be valid for
    `base`.

    It needs no search: each range that `delta` copies is copied back, and the rest is inserted.
    """
    copies, result_bytes = [], 0
    for offset, size in instructions_of(delta):
        if offset is not None:
            copies.append((offset, -size, result_bytes))  # the longest sorts first
        result_bytes += size
    writer, written = _DeltaWriter(result_bytes, len(base)), 0
    for offset, negative_size, place in sorted(copies):
        start, end = max(offset, written), offset - negative_size
        if end - start >= _COPY_BYTES_MIN:
            writer.insert(base[written:start])
            writer.copy(place + start - offset, end - start)
            written = end
    writer.insert(base[written:])
    return writer.finish()


def instructions_of(delta: bytes) -> Iterator[tuple[int | None, int]]:
    """Yields (offset in the base, length) of each copy, and (None, length) of each insertion."""
    position = 0
    for _ in range(2):  # the two sizes
        while delta[position] & 0x80:
            position += 1
        position += 1

    end = len(delta)
    while position < end:
        instruction = delta[position]
        position += 1
        if not instruction & 0x80:  # an insertion of that many bytes, which follow
            yield None, instruction
            position += instruction
            continue

        # A copy. Its low seven bits say which bytes of the offset and the length follow.
        offset = length = 0
        if instruction & 0x01:
            offset = delta[position]
            position += 1
        if instruction & 0x02:
            offset |= delta[position] << 8
            position += 1
        if instruction & 0x04:
            offset |= delta[position] << 16
            position += 1
        if instruction & 0x08:
            offset |= delta[position] << 24
            position += 1
        if instruction & 0x10:
            length = delta[position]
            position += 1
        if instruction & 0x20:
            length |= delta[position] << 8
            position += 1
        if instruction & 0x40:
            length |= delta[position] << 16
            position += 1
        yield offset, length or 0x10000  # the format's meaning of length 0


def _write_matches(
    writer: _DeltaWriter, base: bytes, target: bytes, expected: int, probes_max: int | None
) -> None:
    """Writes `target` as copies from `base` and insertions. The search for the first match begins
    at the offset `expected` of the base."""
    free_probes, bytes_per_probe = _FREE_PROBES, _BYTES_PER_PROBE
    blocks: _Blocks | _Surroundings = _Blocks(base)
    if probes_max is not None:
        blocks = _Surroundings(base)
        free_probes = probes_max // 2
        bytes_per_probe = max(bytes_per_probe, 1 + len(target) // (probes_max - free_probes))

    position = 0  # of the next probe in the target
    written = 0  # the delta has the target up to here
    synced = 0  # where the last sure match ended in the target
    misses = 0  # probes since that match
    probes = 0
    while position + _PROBE_BYTES <= len(target):
        probes += 1
        probe = target[position : position + _PROBE_BYTES]
        offset = base.find(probe, expected, expected + _NEAR_BYTES)
        size = _match_bytes(base, offset, target, position)
        is_near = size > 0

        # After several misses the content may have moved, so a longer match elsewhere wins.
        if misses >= _NEAR_MISSES_MAX and size < _SURE_MATCH_BYTES:
            far, start = blocks.find(target, position, expected, position - synced)
            if (far_size := _match_bytes(base, far, target, start)) > size:
                is_near = is_near and far - start == offset - position
                offset, position, size = far, start, far_size

        if size:
            # The match may begin before the probe.
            back = min(position - written, offset)
            back = common_suffix_length(
                base[offset - back : offset], target[written:position], back
            )
            writer.insert(target[written : position - back])
            writer.copy(offset - back, back + size)
            position += size
            written = position

            is_sure = back + size >= _SURE_MATCH_BYTES
            if is_sure:
                misses = 0
                synced = position
            else:
                misses += 1
            # A short match far from the expected place may be chance, and must not move the search.
            if is_sure or (is_near and offset - back - expected < _SURE_MATCH_BYTES):
                expected = offset + size
        else:
            misses += 1
            # New content is crossed in growing steps; the next match takes back what they skip.
            position += 11 + (position - written) // 4

        # Skipping ahead keeps the number of probes in proportion to the target's size.
        position = max(position, (probes - free_probes) * bytes_per_probe)

    writer.insert(target[written:])


def _match_bytes(base: bytes, offset: int, target: bytes, position: int) -> int:
    """Returns how many bytes are equal from these places on; 0 for a negative `offset`."""
    if offset < 0:
        return 0
    size, step = 0, 64
    while True:
        one = base[offset + size : offset + size + step]
        other = target[position + size : position + size + step]
        if one != other or len(one) < step:
            return size + common_prefix_length(one, other)
        size += step
        step *= 4


class _Blocks:
    """Finds bytes anywhere in a base: at first by scans, then by a table of its blocks."""

    def __init__(self, base: bytes) -> None:
        self._base = base
        self._stride = _PROBE_BYTES * (1 + len(base) // (_PROBE_BYTES * _BLOCKS_MAX))
        self._scans_left = _SCANS_MAX
        self._searched = 0  # the target has no block before this position

    @functools.cached_property
    def _offsets(self) -> dict[bytes, int]:
        pattern = rb"(?s)(.{%d}).{0,%d}" % (_PROBE_BYTES, self._stride - _PROBE_BYTES)
        blocks = re.findall(pattern, self._base)
        offsets = range(0, len(blocks) * self._stride, self._stride)
        # The first of equal blocks wins: from there, a match runs through all that follow.
        return dict(zip(reversed(blocks), reversed(offsets), strict=True))

    def find(self, target: bytes, position: int, _expected: int, _lost: int) -> tuple[int, int]:
        """Returns the offset of a block that `target` has within one stride of `position`, and its
        place there. The offset is -1 if there is none. Positions must not decrease."""
        if self._scans_left:
            self._scans_left -= 1
            return self._base.find(target[position : position + _PROBE_BYTES]), position
        for start in range(max(position, self._searched), position + self._stride):
            if (offset := self._offsets.get(target[start : start + _PROBE_BYTES])) is not None:
                self._searched = start
                return offset, start
        self._searched = position + self._stride
        return -1, position


class _Surroundings:
    """Finds bytes in a base like `_Blocks`, but builds no table, which costs 60 ms for a megabyte.

    It looks around the expected place: the longer the target has not matched, the farther. So new
    content wastes little, and a large deletion is passed after a few probes.
    """

    def __init__(self, base: bytes) -> None:
        self._base = base
        self._bytes_left = _SURROUNDING_SCANS_MAX * len(base)

    def find(self, target: bytes, position: int, expected: int, lost: int) -> tuple[int, int]:
        """Returns the offset of the bytes at `position`, or -1, and `position`. The last `lost`
        bytes had no sure match."""
        reach = min(_REACH_PER_LOST_BYTE * lost, self._bytes_left)
        probe = target[position : position + _FAR_PROBE_BYTES]
        start, end = max(0, expected - reach), min(len(self._base), expected + reach)
        offset = self._base.find(probe, expected, end)
        if offset < 0:
            offset = self._base.find(probe, start, min(end, expected + len(probe)))
        self._bytes_left -= min(
            self._bytes_left, offset - expected if offset >= expected else end - start
        )
        return offset, position


class _DeltaWriter:
    def __init__(self, base_bytes: int, target_bytes: int) -> None:
        self._delta = bytearray(_size(base_bytes) + _size(target_bytes))

    def insert(self, data: bytes) -> None:
        for start in range(0, len(data), _INSERT_BYTES_MAX):
            piece = data[start : start + _INSERT_BYTES_MAX]
            self._delta.append(len(piece))
            self._delta += piece

    def copy(self, offset: int, size: int) -> None:
        """Copies `size` bytes at `offset` of the base."""
        while size:
            step = min(size, _COPY_BYTES_MAX)
            self._delta += _copy_instruction(offset, step)
            offset += step
            size -= step

    def finish(self) -> bytes:
        return bytes(self._delta)


def _size(value: int) -> bytes:
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def _copy_instruction(offset: int, size: int) -> bytes:
    """Encodes a delta's copy instruction: flags, then the nonzero bytes of offset and size."""
    assert offset <= _OFFSET_MAX
    assert 0 < size <= _COPY_BYTES_MAX
    fields = (offset | size << 32).to_bytes(6, "little")
    return _COPY_FLAGS[fields.translate(_IS_NONZERO)] + fields.replace(b"\0", b"")
