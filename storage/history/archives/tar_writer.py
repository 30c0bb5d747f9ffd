"""Writes a tar stream with the same bytes as Python's `tarfile`, but faster for small files.

`tarfile` takes longer for a header than a small file takes to read and compress, and it keeps all
entries in memory. So it encodes only the unusual headers here, and a template for the others.
"""

import tarfile
from collections.abc import Callable
from tarfile import BLOCKSIZE, LENGTH_NAME, RECORDSIZE

_BUFFER_BYTES = 1 << 18  # short turns of reading and compressing are slower
_FOLDER = 0o040000
_TEMPLATE_MODES = (0o100644, 0o100755, _FOLDER)
_SIZE_LIMIT = 8**11  # a larger file needs an extended header
# Places in a ustar header. The name comes first.
_SIZE_START, _SIZE_END = 124, 135
_CHECKSUM_START, _CHECKSUM_END = 148, 154


class TarWriter:
    """Writes a tar stream whose entries all have the same modification time (`moment`, in Unix
    seconds).
    """

    def __init__(
        self, write: Callable[[bytes], object], moment: int, comment: str, *, by_record: bool = True
    ) -> None:
        """With `by_record`, it writes the records one by one, as `tarfile` does, because a
        compressor's output may depend on how its input is divided."""
        self._by_record = by_record
        self._write = write
        self._moment = moment
        self._pending = bytearray()
        # A time beyond the field's range gives every entry an extended header.
        blanks = {mode: self._encode(b"", mode, 0, b"") for mode in _TEMPLATE_MODES}
        self._templates = {
            mode: _Template(blank) for mode, blank in blanks.items() if len(blank) == BLOCKSIZE
        }

        if comment:
            self.write(tarfile.TarInfo.create_pax_global_header({"comment": comment}))

    def begin(self, path: bytes, mode: int, size: int = 0, link: bytes = b"") -> None:
        """Writes the tar header of a file, folder or link, whose `mode` is git's. The caller then
        writes its `size` bytes.
        """
        template = self._templates.get(mode)
        name = path + b"/" if mode == _FOLDER and not path.endswith(b"/") else path
        if template and len(name) <= LENGTH_NAME and name.isascii() and size < _SIZE_LIMIT:
            header = template.fill(name, size)
        else:
            header = self._encode(path, mode, size, link)

        self._pending += bytes(-len(self._pending) % BLOCKSIZE) + header
        if len(self._pending) >= _BUFFER_BYTES:
            self._flush()

    def write(self, data: bytes) -> None:
        """Appends bytes to the current entry."""
        for start in range(0, len(data), _BUFFER_BYTES):
            self._pending += data[start : start + _BUFFER_BYTES]
            if len(self._pending) >= _BUFFER_BYTES:
                self._flush()

    def finish(self) -> None:
        """Writes the two empty blocks that end an archive, and fills the last record."""
        self._pending += bytes(2 * BLOCKSIZE)
        self._pending += bytes(-len(self._pending) % RECORDSIZE)
        self._flush()

    def _flush(self) -> None:
        """Writes the complete records."""
        pending = self._pending
        end = len(pending) - len(pending) % RECORDSIZE
        step = RECORDSIZE if self._by_record else end
        with memoryview(pending) as view:
            for start in range(0, end, step):
                self._write(bytes(view[start : start + step]))
        del pending[:end]

    def _encode(self, path: bytes, mode: int, size: int, link: bytes) -> bytes:
        """Encodes any header, with the mode widened as `git archive` does it."""
        info = tarfile.TarInfo(path.decode("utf-8", "surrogateescape"))
        info.size = size
        info.mtime = self._moment
        info.uname = info.gname = "root"
        if mode in (_FOLDER, 0o160000):
            info.type, info.mode = tarfile.DIRTYPE, 0o775
        elif mode == 0o120000:
            info.type, info.mode = tarfile.SYMTYPE, 0o777
            info.linkname = link.decode("utf-8", "surrogateescape")
        else:
            info.mode = 0o775 if mode & 0o100 else 0o664
        return info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")


class _Template:
    """Makes the headers of files, or of folders, from that of an empty one without a name."""

    def __init__(self, blank: bytes) -> None:
        self._format = b"".join(
            (
                b"%b" + blank[LENGTH_NAME:_SIZE_START],
                b"%b" + blank[_SIZE_END:_CHECKSUM_START],
                b"%06o" + blank[_CHECKSUM_END:],
            )
        )
        checksum = int(blank[_CHECKSUM_START:_CHECKSUM_END], 8)
        self._other_bytes_sum = checksum - sum(blank[:LENGTH_NAME] + blank[_SIZE_START:_SIZE_END])

    def fill(self, path: bytes, size: int) -> bytes:
        """Returns the header for a name and a size that fit their fields."""
        digits = b"%011o" % size
        checksum = sum(path + digits, self._other_bytes_sum)
        return self._format % (path.ljust(LENGTH_NAME, b"\0"), digits, checksum)
