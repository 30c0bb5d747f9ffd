"""An upload is read while it grows, and is whole only with a good header and trailer."""

import contextlib
import fcntl
import hashlib
import io
import random
from types import SimpleNamespace

import pytest
from support.repositories.packing import seal

from quorepo.storage.errors import CorruptPack, LimitExceeded
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.verify import uploaded_pack
from quorepo.storage.verify.uploaded_pack import PACK_HEADER, UploadedPack, file_chunks

LIMITS = StorageLimits(push_bytes_max=5000, push_objects_max=7)


def pack_of(signature=b"PACK", version=2, count=7, size=4000):
    """A pack whose entries are noise, which only a later check reads."""
    return seal(PACK_HEADER.pack(signature, version, count) + random.Random(0).randbytes(size))


PACK = pack_of()


def upload_of(file):
    return contextlib.closing(UploadedPack(file, ObjectFormat.SHA1, LIMITS))


@pytest.mark.parametrize(
    ("content", "error", "message"),
    [
        pytest.param(PACK[:11], CorruptPack, "signature mismatch", id="cut header"),
        pytest.param(pack_of(b"KCAP"), CorruptPack, "signature mismatch", id="signature"),
        pytest.param(pack_of(version=4), CorruptPack, "version 4 unsupported", id="version"),
        pytest.param(pack_of(count=8), LimitExceeded, "push_objects_max", id="objects"),
        pytest.param(pack_of(size=5000), LimitExceeded, "push_bytes_max", id="bytes"),
        pytest.param(PACK[:31], CorruptPack, "early EOF", id="no trailer"),
        pytest.param(PACK[:-1], CorruptPack, "SHA1 mismatch", id="cut trailer"),
    ],
)
def test_an_upload_with_a_bad_header_size_or_trailer_is_refused(content, error, message):
    with upload_of(io.BytesIO(content)) as upload, pytest.raises(error, match=message):
        upload.open()


@pytest.mark.parametrize("extra", [b"", b"0000"])
def test_a_complete_upload_is_whole_and_loses_the_bytes_after_its_trailer(extra):
    with upload_of(file := io.BytesIO(PACK + extra)) as upload:
        assert upload.open() == 7
        assert upload.is_whole
        assert upload.contents == file.getvalue() == PACK


def test_a_locked_upload_is_read_as_it_arrives_and_is_whole_only_after_the_unlock(
    tmp_path, monkeypatch
):
    path, pieces = tmp_path / "upload", [PACK[2000:3000], PACK[3000:]]
    path.write_bytes(PACK[:2000])

    def send_more(_wait_s):
        if pieces:
            sender.write(pieces.pop(0))
        else:
            fcntl.flock(sender, fcntl.LOCK_UN)

    pause = SimpleNamespace(wait=send_more)
    monkeypatch.setattr(uploaded_pack, "threading", SimpleNamespace(Event=lambda: pause))
    with (
        path.open("ab", buffering=0) as sender,
        path.open("r+b") as file,
        upload_of(file) as upload,
    ):
        fcntl.flock(sender, fcntl.LOCK_EX)
        upload.open()
        assert (upload.contents[:], upload.is_whole) == (PACK[:2000], False)
        first = upload.contents

        upload.wait_for(2001)
        assert (upload.contents[:], upload.is_whole) == (PACK[:3000], False)
        assert first.closed

        upload.wait_for(len(PACK) + 1)
        assert (upload.contents[:], upload.is_whole) == (PACK, True)
        assert upload.sha256(file, is_rewritten=False) == (hashlib.sha256(PACK).digest(), len(PACK))

        rewritten = pack_of(count=8)
        digest, _ = upload.sha256(io.BytesIO(rewritten), is_rewritten=True)
        assert digest == hashlib.sha256(rewritten).digest()


def test_an_upload_that_became_shorter_is_refused():
    chunks = file_chunks(io.BytesIO(b"abc"), 1, 4)
    assert next(chunks) == b"bc"
    with pytest.raises(CorruptPack, match="became shorter"):
        next(chunks)
