"""The envelope of every object in an archive: format, compression, encryption and checksum.

    "qrpa" | format (1 byte) | flags (1) | key id (8) and nonce (12), if encrypted | body | CRC-32

The checksum and AES-256-GCM also cover the object's name, so an object is valid only in its place.
Later formats must keep the magic, the format byte and the checksum: they distinguish a corrupt
object from one in a newer format.
"""

import base64
import hmac
import os
import sys
import zlib
from collections.abc import Sequence
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveUnusable
from quorepo.storage.errors import ConfigError
from quorepo.storage.packs import fast_zlib
from quorepo.storage.text_files import UndecodableText, decode_text

FORMAT_VERSION = 1
_MAGIC = b"qrpa"
_COMPRESSED, _ENCRYPTED = 1, 2
_HEAD_BYTES, _KEY_ID_BYTES, _NONCE_BYTES, _CHECK_BYTES, _KEY_BYTES = 6, 8, 12, 4, 32
_BODY_BYTES_MAX = 256 * 1024**2  # far above any object that a writer makes
_FIND_KEY = (
    "copy the key from another node or from its safe place, and add it as a line to the file in "
    "backup.key_file, tier.key_file or --key-file; keep the other lines. If no copy is left, "
    "nobody can read what it encrypted: keep every node's disk. Only an empty store can begin "
    "without it: (umask 077; set -C; openssl rand -hex 32 > NEW-FILE)"
)


def read_keys(path: Path) -> list[bytes]:
    """Reads the archive's encryption keys from a file that has one per line, in hex or base64.

    Raises ConfigError.
    """
    try:
        if path.stat().st_mode & 0o007 and sys.platform != "win32":  # it has no modes
            raise ConfigError(f"all users may read the key {path}", next_step=f"chmod 600 {path}")
        lines = [line.strip() for line in decode_text(path.read_bytes()).splitlines()]
        keys = [_decoded(line) for line in lines if line and not line.startswith("#")]
    except OSError as error:
        step = "run this as the key's owner" if isinstance(error, PermissionError) else _FIND_KEY
        fault = f"cannot read the key {path}: {error.strerror}"
        raise ConfigError(fault, next_step=step) from error
    except UndecodableText as error:
        raise ConfigError(f"the key {path} {error}") from None
    except ValueError:
        keys = []
    if not keys or any(len(key) != _KEY_BYTES for key in keys):
        raise ConfigError(f"{path} must hold 32 bytes in hex or base64", next_step=_FIND_KEY)
    return keys


def _decoded(line: str) -> bytes:
    is_hex = len(line) == 2 * _KEY_BYTES
    return bytes.fromhex(line) if is_hex else base64.b64decode(line, validate=True)


class Sealer:
    """Wraps and unwraps archive objects: compression, encryption and a checksum.

    The first key encrypts, and every key decrypts. Without keys nothing is encrypted.
    """

    def __init__(self, keys: Sequence[bytes] = ()) -> None:
        self._ciphers = {
            _derived(key, b"id")[:_KEY_ID_BYTES]: AESGCM(_derived(key, b"objects")) for key in keys
        }

    @property
    def key_id(self) -> str:
        """An id of the encryption key that reveals nothing about the key. Empty without a key."""
        return next(iter(self._ciphers), b"").hex()

    def has_keys_of(self, other: Sealer) -> bool:
        """Returns whether this sealer's encryption keys let it read every object that `other` can
        read.
        """
        own, others = self._ciphers.keys(), other._ciphers.keys()
        return own >= others and bool(own) == bool(others)

    def seal(self, name: str, body: bytes, *, compress: bool) -> bytes:
        """Returns the bytes to store under `name`: the body, optionally compressed and encrypted,
        with a header and a checksum.
        """
        flags = (_COMPRESSED if compress else 0) | (_ENCRYPTED if self._ciphers else 0)
        head = _MAGIC + bytes((FORMAT_VERSION, flags))
        if compress:
            body = zlib.compress(body, 1)
        if self._ciphers:
            key_id, cipher = next(iter(self._ciphers.items()))
            nonce = os.urandom(_NONCE_BYTES)
            body = cipher.encrypt(nonce, body, name.encode() + head)
            head += key_id + nonce
        return b"".join((head, body, _check(name.encode() + head, body)))

    def open(self, name: str, stored: bytes | memoryview) -> memoryview:
        """Verifies, decrypts and decompresses a stored object, and returns its body.

        Raises ArchiveDamaged, ArchiveUnusable.
        """
        head, body = bytes(stored[:_HEAD_BYTES]), memoryview(stored)[_HEAD_BYTES:-_CHECK_BYTES]
        if head[:-2] != _MAGIC or stored[-_CHECK_BYTES:] != _check(name.encode() + head, body):
            raise ArchiveDamaged(f"{name} is damaged: its checksum differs")
        version, flags = head[-2:]
        if version > FORMAT_VERSION:
            raise ArchiveUnusable(
                f"{name} has archive format {version}, and this program knows {FORMAT_VERSION}",
                next_step="use a newer quorepo",
            )
        if flags & _ENCRYPTED:
            body = memoryview(self._decrypt(name, head, body))
        elif self._ciphers:  # or anybody who can write to the store could forge objects
            raise ArchiveUnusable(
                f"a key was given, but {name} is not encrypted",
                next_step="leave the key out, or begin an encrypted archive at a new URL",
            )
        return memoryview(_inflate(name, body)) if flags & _COMPRESSED else body

    def _decrypt(self, name: str, head: bytes, body: memoryview) -> bytes:
        key_id, start = bytes(body[:_KEY_ID_BYTES]), _KEY_ID_BYTES + _NONCE_BYTES
        cipher = self._ciphers.get(key_id)
        if cipher is None:
            given = f"another key ({self.key_id})" if self._ciphers else "no key"
            raise ArchiveUnusable(
                f"{name} is encrypted with key {key_id.hex()}, and {given} was given",
                next_step=_FIND_KEY,
            )
        try:
            return cipher.decrypt(body[_KEY_ID_BYTES:start], body[start:], name.encode() + head)
        except InvalidTag, ValueError:
            raise ArchiveDamaged(f"{name} is damaged: it was changed after encryption") from None


def _derived(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, b"quorepo archive " + purpose, "sha256")


def _check(start: bytes, body: bytes | memoryview) -> bytes:
    return fast_zlib.zlib.crc32(body, zlib.crc32(start)).to_bytes(_CHECK_BYTES, "big")


def _inflate(name: str, body: memoryview) -> bytes:
    inflater = zlib.decompressobj()
    try:
        inflated = inflater.decompress(body, _BODY_BYTES_MAX)
    except zlib.error as error:
        raise ArchiveDamaged(f"{name} is damaged: {error}") from error
    if not inflater.eof:
        raise ArchiveDamaged(f"{name} is damaged: its compressed data does not end")
    return inflated
