"""Verifies an OpenPGP signature that was made before its key was last self-signed, as happens when
the key's expiry is extended.

gpg replaces a self-signature when a key is extended, and Sequoia needs one from before the
signature. Like gpg, this module uses the key's current self-signatures instead. Sequoia decides
whether the key may sign now, and `cryptography` verifies the signature (RFC 9580, 5.2.3 and 5.2.4).
Only gpg's usual forms are accepted: version 4 with SHA-2, and RSA, Ed25519 or a NIST curve.
"""

import functools
import hashlib
import time
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils

_VERSION, _BINARY = 4, 0
_RSA, _ECDSA, _EDDSA = 1, 19, 22
_HASHES = {8: hashes.SHA256(), 9: hashes.SHA384(), 10: hashes.SHA512(), 11: hashes.SHA224()}
_RAW_SECRET_BYTES = {27: 32, 28: 57}  # by algorithm: RFC 9580's own Ed25519 and Ed448
_ED25519 = "2b06010401da470f01"  # curves by OID
_CURVES = {
    "2a8648ce3d030107": ec.SECP256R1(),
    "2b81040022": ec.SECP384R1(),
    "2b81040023": ec.SECP521R1(),
}
_CRITICAL = 0x80
_UNDERSTOOD = (2, 3, 16, 33)  # subpackets: creation time, expiry, issuer's id and fingerprint
_SHORT_LENGTH_MAX = 191
# Packet headers that a four-byte length follows.
_SECRET_KEY, _SECRET_SUBKEY = b"\xc5\xff", b"\xc7\xff"


def verify_earlier_signature(
    pgp: Any, payload: bytes, signature: bytes, key_id: str, cert: Any
) -> bool:
    """Verifies a signature that was made before the newest self-signature of the certificate
    `cert`.

    `pgp` is the module pysequoia, and `cert` a `Cert` of it without secret keys. The caller has
    checked `may_sign_now`.
    """
    try:
        (signed,) = pgp.packet.PacketPile.from_bytes(signature)
        packets = list(pgp.packet.PacketPile.from_bytes(bytes(cert)))
        (key,) = (one for one in packets if (one.key_id or "").upper() == key_id)
        changed = max(one.signature_created for one in packets if one.signature_created)
        created, expiry = signed.signature_created, signed.signature_expiration_time
        if not (created and key.key_created <= created < changed):
            return False
        if created.timestamp() > time.time() or (expiry and expiry.timestamp() <= time.time()):
            return False
        _verify(payload, signed.body, key.body)
    except InvalidSignature, LookupError, OverflowError, RuntimeError, ValueError:
        return False
    return True


@functools.lru_cache(maxsize=64)
def may_sign_now(pgp: Any, certificate: bytes, key_id: str, _now_s: int) -> bool:
    """Returns whether an OpenPGP key may sign now: it is a signing key, and neither weak, expired
    nor revoked.

    pysequoia checks that only when it selects a secret key, so this key gets a placeholder secret.
    `_now_s` makes a cached answer last for a second.
    """
    packets = list(pgp.packet.PacketPile.from_bytes(bytes(pgp.Cert.from_bytes(certificate))))
    try:
        (key,) = (one for one in packets if (one.key_id or "").upper() == key_id)
        ones = b"\x01" * _RAW_SECRET_BYTES.get(key.body[5], 0)
        ones = ones or b"\x00\x01\x01" * (4 if key.body[5] == _RSA else 1)
        body = key.body + b"\x00" + ones + sum(ones).to_bytes(2)  # unencrypted, with a checksum
        secret = (_SECRET_KEY if key is packets[0] else _SECRET_SUBKEY) + len(body).to_bytes(4)
        parts = (secret + body if one is key else bytes(one) for one in packets)
        pgp.Tsk.from_bytes(b"".join(parts)).signer()
    except RuntimeError, ValueError:
        return False
    return True


def _verify(payload: bytes, signature: bytes, key: bytes) -> None:
    """Raises unless the body of a signature packet matches the payload and a key packet's body."""
    algorithm, material, hasher = key[5], key[6:], _HASHES[signature[3]]
    if key[0] != _VERSION or signature[:3] != bytes((_VERSION, _BINARY, algorithm)):
        raise InvalidSignature
    end = 6 + int.from_bytes(signature[4:6])
    _check_subpackets(signature[6:end])
    message = payload + signature[:end] + b"\x04\xff" + end.to_bytes(4)
    unhashed_bytes = int.from_bytes(signature[end : end + 2])
    values = map(int.from_bytes, _integers(signature[end + 2 + unhashed_bytes + 2 :]))
    if algorithm == _RSA:
        (modulus, exponent), (value,) = _integers(material), values
        numbers = rsa.RSAPublicNumbers(int.from_bytes(exponent), int.from_bytes(modulus))
        padded = value.to_bytes(len(modulus))
        numbers.public_key().verify(padded, message, padding.PKCS1v15(), hasher)
        return
    curve = material[1 : 1 + material[0]].hex()
    (point,), (r, s) = _integers(material[1 + material[0] :]), values
    if algorithm == _ECDSA:
        public = ec.EllipticCurvePublicKey.from_encoded_point(_CURVES[curve], point)
        public.verify(utils.encode_dss_signature(r, s), message, ec.ECDSA(hasher))
    elif (algorithm, curve) == (_EDDSA, _ED25519):
        edwards = ed25519.Ed25519PublicKey.from_public_bytes(point[1:])
        edwards.verify(r.to_bytes(32) + s.to_bytes(32), hashlib.new(hasher.name, message).digest())
    else:
        raise InvalidSignature


def _check_subpackets(area: bytes) -> None:
    """Raises InvalidSignature for a long subpacket, or a critical one that is not understood."""
    while area:
        length, kind = area[:2]
        is_unknown = kind & _CRITICAL and kind - _CRITICAL not in _UNDERSTOOD
        if is_unknown or not 0 < length <= _SHORT_LENGTH_MAX:
            raise InvalidSignature
        area = area[1 + length :]


def _integers(data: bytes) -> list[bytes]:
    """Splits a sequence of multiprecision integers, each of which starts with its bit count."""
    found = []
    while data:
        end = 2 + (int.from_bytes(data[:2]) + 7) // 8
        found.append(data[2:end])
        data = data[end:]
    return found
