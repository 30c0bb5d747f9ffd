"""Archives hold what those of `git archive` hold."""

import io
import struct
import tarfile
import zipfile
import zlib
from pathlib import Path

import pytest
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.history.archives.archive import write_archive
from quorepo.storage.history.archives.tar_writer import TarWriter

_UTF8_NAME = 1 << 11  # APPNOTE.TXT 4.4.4, bit 11


def files_of(archive: bytes) -> list[tuple[str, bool, bytes]]:
    """Name, whether it says that it is UTF-8, and content of each file and folder."""
    with zipfile.ZipFile(io.BytesIO(archive)) as opened:
        return sorted(
            (info.filename, bool(info.flag_bits & _UTF8_NAME), opened.read(info))
            for info in opened.infolist()
        )


def test_a_zip_has_files_whose_names_are_not_utf8(tmp_path: Path) -> None:
    """Two names that differed only in such bytes became one, and a file was lost."""
    history = StoredHistory(tmp_path / "history", 1, 1)
    names = (b"caf\\350", b"caf\\351", b"caf\\303\\251", b"d\\351/cafe")
    changes = [
        b'M 100644 inline "%s"\ndata 2\n%d\n' % (name, number) for number, name in enumerate(names)
    ]
    commit = b"commit refs/heads/odd\ncommitter C <c@example.com> 1700000000 +0000\ndata 0\n"
    history.git("fast-import", "--quiet", stdin=commit + b"".join(changes))
    history.store.add(history.git("pack-objects", "--all", "--stdout", "-q"))
    out = io.BytesIO()
    write_archive(
        history.history, history.tree("odd"), out,
        kind="zip", prefix=b"", moment=1_700_000_000, comment="", bytes_max=1 << 20,
    )  # fmt: skip
    ours = files_of(out.getvalue())
    assert len(ours) == 5
    assert ours == files_of(history.git("archive", "--format=zip", "odd"))


def test_a_zip_can_be_read_as_a_stream(tmp_path: Path) -> None:
    history, out = StoredHistory(tmp_path / "history", 1, 1), io.BytesIO()
    commit = b"commit refs/heads/odd\ncommitter C <c@example.com> 1700000000 +0000\ndata 0\n"
    changes = b"M 100644 inline d/empty\ndata 0\nM 160000 %b module\n" % (b"1" * 40)
    history.git("fast-import", "--quiet", stdin=commit + changes)
    history.store.add(history.git("pack-objects", "--all", "--stdout", "-q"))
    write_archive(
        history.history, history.tree("odd"), out,
        kind="zip", prefix=b"p/", moment=0, comment="", bytes_max=1 << 20,
    )  # fmt: skip
    rest, names = out.getvalue(), []
    while rest.startswith(b"PK\3\4"):
        flags, size, name, extra = struct.unpack_from("<6xH10xI4xHH", rest)
        names.append(rest[30 : 30 + name])
        rest = rest[30 + name + extra + size :]
        if flags & 8:  # the size follows the content, so only deflate can tell its end
            inflater = zlib.decompressobj(-zlib.MAX_WBITS)
            inflater.decompress(rest)
            rest = inflater.unused_data[16:]
    assert names == [b"p/", b"p/d/", b"p/d/empty", b"p/module/"]


_TAR_KINDS = {
    0o100644: (tarfile.REGTYPE, 0o664),
    0o100755: (tarfile.REGTYPE, 0o775),
    0o120000: (tarfile.SYMTYPE, 0o777),
    0o040000: (tarfile.DIRTYPE, 0o775),
    0o160000: (tarfile.DIRTYPE, 0o775),
}


def assert_written_as_by_tarfile(entries, moment=1, comment=""):
    records, expected = [], io.BytesIO()
    writer = TarWriter(records.append, moment, comment)
    headers = {"comment": comment} if comment else {}
    with tarfile.open(fileobj=expected, mode="w|", pax_headers=headers, encoding="utf-8") as tar:
        for path, mode, content in entries:
            info = tarfile.TarInfo(path.decode(errors="surrogateescape"))
            info.type, info.mode = _TAR_KINDS[mode]
            info.uname = info.gname = "root"
            info.mtime = moment
            info.size = len(content)
            info.linkname = info.name if info.issym() else ""
            tar.addfile(info, io.BytesIO(content))
            writer.begin(path, mode, len(content), link=path)
            writer.write(content)
    writer.finish()

    assert b"".join(records) == expected.getvalue()
    assert set(map(len, records)) == {tarfile.RECORDSIZE}


@pytest.mark.parametrize("moment", [0, 1_700_000_000, -1, 8**11 - 1, 8**11])
def test_tar_headers_are_byte_identical_to_those_of_pythons_tarfile(moment):
    """Packages pin the checksums of archives, which earlier releases wrote with `tarfile`."""
    names = (b"a", b"d/100%b", b"~" * 99, b"~" * 100, b"~" * 101, "é".encode(), b"caf\xe9")
    entries = [
        (name, mode, name if kind == tarfile.REGTYPE else b"")
        for name in names
        for mode, (kind, _) in _TAR_KINDS.items()
    ]
    assert_written_as_by_tarfile(entries, moment, "c" * 40)


def test_tar_is_padded_exactly_as_by_pythons_tarfile():
    assert_written_as_by_tarfile([])
    for size in (0, 1, 511, 512, 513, 8703, 8704, 8705, 9728, 600_001):
        for count in (1, 3):
            assert_written_as_by_tarfile([(b"file", 0o100644, b"x" * size)] * count)


@pytest.mark.parametrize("size", [8**11 - 1, 8**11])
def test_a_tar_header_holds_the_size_of_a_huge_file(size):
    out = io.BytesIO()
    writer = TarWriter(out.write, 1, "")
    writer.begin(b"huge", 0o100644, size)
    writer.finish()
    out.seek(0)
    with tarfile.open(fileobj=out) as tar:
        assert tar.next().size == size
