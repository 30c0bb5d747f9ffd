"""New objects are hashed with collision detection. A stand-in library reports the attacks."""

import sys
from importlib.util import find_spec
from types import SimpleNamespace

import pygit2
import pytest
from support.repositories.packing import PackStore, PackWriter

from quorepo.storage.errors import CorruptPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs import libgit2_sha1
from quorepo.storage.packs.object_ids import detecting_hasher, plain_hasher
from quorepo.storage.packs.packfile import BLOB, TYPE_NAMES
from quorepo.storage.verify import resolve

MARKED = b"an ordinary text, which the stand-in takes for an attack"
ATTACK = f"blob {ObjectFormat.SHA1.object_id(b'blob', MARKED).hex()} appears to be part of a SHA-1"


@pytest.fixture(params=["libgit2", "sha1dc"] if find_spec("sha1dc") else ["libgit2"])
def library(request, monkeypatch):
    if request.param == "libgit2":
        monkeypatch.setitem(sys.modules, "sha1dc", None)
    detecting_hasher.cache_clear()
    yield request.param
    detecting_hasher.cache_clear()


@pytest.fixture
def detects(library, monkeypatch):
    """Makes the library fail for `MARKED` as it does for an attack."""
    if library == "libgit2":
        objects = libgit2_sha1._of_thread.objects

        def write(type_num, content):
            if content == MARKED:
                raise pygit2.GitError("SHA1 collision attack detected")
            return objects.write(type_num, content)

        monkeypatch.setattr(libgit2_sha1._of_thread, "objects", SimpleNamespace(write=write))
        return

    import sha1dc

    class Sha1(bytearray):
        update, real = bytearray.extend, staticmethod(sha1dc.sha1)

        def digest(self):
            if self.endswith(MARKED):
                raise sha1dc.Sha1CollisionError
            return self.real(bytes(self)).digest()

    monkeypatch.setattr(sha1dc, "sha1", Sha1)


@pytest.mark.parametrize("object_format", ObjectFormat)
def test_ordinary_objects_keep_their_ids(library, object_format):
    for number, name in TYPE_NAMES.items():
        for content in (b"", b"text\0", bytes(100_000)):
            expected = object_format.object_id(name, content)
            assert detecting_hasher(object_format)(number, content) == expected


@pytest.mark.usefixtures("detects")
def test_pushed_sha1_collision_attack_is_refused(tmp_path):
    store, writer = PackStore(tmp_path), PackWriter()
    writer.whole(BLOB, b"harmless")
    writer.whole(BLOB, MARKED)
    with pytest.raises(CorruptPack, match=ATTACK):
        store.ingest(writer.finish(), limits=StorageLimits())
    assert store.quarantined() == set()


@pytest.mark.usefixtures("detects")
def test_stored_collision_blob_is_readable_but_refused_in_new_commits(tmp_path):
    store, writer = PackStore(tmp_path), PackWriter()
    writer.whole(BLOB, MARKED)
    with pytest.MonkeyPatch.context() as before:
        before.setattr(resolve, "detecting_hasher", plain_hasher)
        store.add(writer.finish())

    assert store.packs.get_checked(ObjectFormat.SHA1.object_id(b"blob", MARKED)) == (BLOB, MARKED)
    with pytest.raises(CorruptPack, match=ATTACK):
        NewObjects(store.packs).add(BLOB, MARKED)
