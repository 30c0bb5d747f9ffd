"""Makes and verifies SSH and OpenPGP signatures, with asyncssh and Sequoia.

Both libraries are imported on first use, so a node without signatures does not pay for them.
The id of a key is upper-case hex: the SHA-256 of an SSH key, or the long id of an OpenPGP (sub)key.
"""

import base64
import functools
import hashlib
import importlib
import math
import re
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from quorepo.storage.errors import Rejected

_NAMESPACE = "git"
_ARMOR = re.compile(
    rb"-----BEGIN (SSH|PGP) SIGNATURE-----\n((?:(?!-).*\n)+)-----END \1 SIGNATURE-----\n*"
)
_NO_DATA = re.compile(rb"[^:]*:.*|\s*=[^=]{4}\s*")  # the armor's headers and checksum
_COMPRESSED = 8  # a packet's type
_SIGNATURE_BYTES_MAX = 16 * 1024
_SSH_KEY_OFFSET = 14  # after the magic, the version and the key's length (PROTOCOL.sshsig)
_CURVE_OFFSET = 7  # after a key's version, time, algorithm and the OID's length (RFC 9580, 5.5)
_UNSUPPORTED_CURVES = {"2b24030302080101": "Brainpool", "2b8104000a": "secp256k1"}  # by OID
_SKEW_S = 30 * 60  # what Sequoia tolerates
_EXTEND = "extend it with `gpg --quick-set-expire KEY 1y [SUBKEY]`, and run `quorepo user key add`"
_NEW_SUBKEY = "add one with `gpg --quick-add-key KEY ed25519 sign`, and upload the key again"
_NEW_KEY = "make another key: gpg --quick-generate-key ADDRESS ed25519"


class Certificate(NamedTuple):
    """An OpenPGP public key."""

    fingerprint: bytes
    key_ids: list[str]
    user_id: str
    content: bytes


def is_openpgp(armored: bytes) -> bool:
    """Returns whether a key or a signature is in OpenPGP's text form."""
    return b"-----BEGIN PGP " in armored


def ssh_key_id(key: bytes) -> str:
    """Returns the id of a public key in SSH's wire format."""
    return hashlib.sha256(key).hexdigest().upper()


def read_certificate(armored: bytes) -> Certificate:
    """Parses one OpenPGP public key. Raises ValueError, whose text continues after a subject."""
    pgp = _sequoia()
    try:
        # Sequoia gets exactly the bytes that were checked.
        checked = pgp.armor(_plain_packets(armored), pgp.ArmorKind.PublicKey).encode()
    except ValueError as error:
        raise ValueError(f"is no usable OpenPGP key: {error}; export it again") from None
    try:
        found = pgp.Cert.split_bytes(checked)
        if len(found) != 1 or armored.count(b"-----BEGIN ") > 1:
            raise ValueError("must hold exactly one OpenPGP key")
        content, names = bytes(found[0]), found[0].user_ids
        packets = pgp.packet.PacketPile.from_bytes(content)
        ids = sorted({packet.key_id.upper() for packet in packets if packet.key_id})
    except RuntimeError as error:
        cause = _why_unusable(checked) or f"{_first_line(error)}; export it again"
        raise ValueError(f"is no usable OpenPGP key: {cause}") from None
    name = str(names[0]) if names else ""
    return Certificate(bytes.fromhex(found[0].fingerprint), ids, name, content)


def _plain_packets(armored: bytes) -> bytes:
    """Decodes the first armored block. Raises ValueError unless it has only whole packets, none of
    which is compressed (RFC 9580, 4.2): Sequoia would inflate those without a limit."""
    text = b"".join(line for line in armored.splitlines() if not _NO_DATA.fullmatch(line))
    data = base64.b64decode(b"".join(text.split(b"-----")[2:3]) + b"==")
    end = 0
    while end < len(data):
        first, second, third = data[end : end + 3].ljust(3, b"\0")
        is_new = bool(first & 0x40)
        if (first & 0x3F if is_new else first >> 2 & 0xF) == _COMPRESSED:
            raise ValueError("it has a compressed packet")
        if first < 0x80 or (224 <= second < 255 if is_new else first & 3 == 3):
            break  # no header, or one without the packet's length
        if is_new and second < 224:
            end += 2 + second if second < 192 else 3 + (second - 192 << 8) + third + 192
        else:
            start, size = (end + 2, 4) if is_new else (end + 1, 1 << (first & 3))
            end = start + size + int.from_bytes(data[start : start + size])
    if end != len(data):
        raise ValueError("it is truncated or damaged")
    return data


def _why_unusable(armored: bytes) -> str:
    """The cause and the fix for a key that Sequoia refuses; empty if they are unknown."""
    pgp = _sequoia().packet
    try:
        key, *packets = pgp.PacketPile.from_bytes(armored)
        if key.signature_type == pgp.SignatureType.KeyRevocation:
            return "it is only a revocation; pass it to `gpg --import`, and export the whole key"
        for oid, curve in _UNSUPPORTED_CURVES.items():
            if key.body[_CURVE_OFFSET:].hex().startswith(oid):
                return f"its curve ({curve}) is not supported; {_NEW_KEY}"
        sized = (pgp.PublicKeyAlgorithm.DSA, pgp.PublicKeyAlgorithm.RSAEncryptSign)
        if key.key_algorithm in sized and (bits := int.from_bytes(key.body[6:8])) < 2048:
            return f"it has only {bits} bits; {_NEW_KEY}"
        own = [packet for packet in packets if packet.issuer_key_id == key.key_id]
        if any(packet.hash_algorithm == pgp.HashAlgorithm.SHA1 for packet in own):
            renew = f"gpg --cert-digest-algo SHA512 --quick-set-expire {key.fingerprint.upper()} 2y"
            return (
                f"its self-signatures use SHA-1; renew them with `{renew}`, replace a signing "
                "subkey with `gpg --quick-add-key KEY ed25519 sign`, and export the key again"
            )
    except ValueError, RuntimeError:  # it is damaged, which the caller reports
        return ""
    return ""


def merge_certificates(stored: bytes, uploaded: bytes) -> bytes:
    """Returns the union of two exports of one OpenPGP key.

    It keeps every revocation, and the replaced self-signatures, which earlier commits need.
    """
    parse = _sequoia().Cert.from_bytes
    return _without_outdated_user_ids(bytes(parse(stored).merge(parse(uploaded))))


def _without_outdated_user_ids(certificate: bytes) -> bytes:
    """Drops the user ids that an extension left out, if they keep it from taking effect.

    gpg cannot extend a deleted user id, but we still store it. If that was the primary one, Sequoia
    takes the key's expiry from it, whereas gpg takes that of the newest user id.
    """
    pgp = _sequoia()
    named = [one for one in _self_signatures(certificate) if one[1] and one[2].key_validity_period]
    if len(named) < 2:
        return certificate
    *earlier, (key, name, newest) = named
    end = key.key_created + newest.key_validity_period
    packets = list(pgp.packet.PacketPile.from_bytes(certificate))
    alone = b"".join(map(bytes, [key, *(one for one in packets if one.user_id == name), newest]))
    try:
        # Sequoia verifies the extension, which `_self_signatures` does not.
        now, extended = (pgp.Cert.from_bytes(one).expiration for one in (certificate, alone))
    except RuntimeError:
        return certificate
    if not (now and now < end == extended and newest.key_flags):
        return certificate
    outdated = {
        user_id
        for _, user_id, signature in earlier
        if signature.signature_created < newest.signature_created
        and signature.key_validity_period < newest.key_validity_period
    }
    kept, user_id = [], None
    for packet in packets:
        user_id = user_id if packet.tag == pgp.packet.Tag.Signature else packet.user_id
        if user_id not in outdated:
            kept.append(bytes(packet))
    return with_revocations(b"".join(kept), certificate)


def revoked_keys(certificate: bytes) -> list[str]:
    """Returns the ids of the revoked keys, primary or subkeys, of an OpenPGP certificate."""
    pgp = _sequoia()
    packets = pgp.packet.PacketPile.from_bytes(certificate)
    primary, *subkeys = (packet.key_id.upper() for packet in packets if packet.key_id)
    # `Cert.is_revoked` would let a newer self-signature undo some revocations, unlike gpg.
    if primary in _revocations(certificate):
        return [primary, *subkeys]
    return [one for one in subkeys if one in _revocations(certificate)]


def with_revocations(certificate: bytes, later: bytes) -> bytes:
    """Returns the OpenPGP key `certificate` with the revocations from `later`, another export of
    the same key, added for it and its subkeys.
    """
    pgp, revocations, packets = _sequoia(), _revocations(later), []
    for packet in pgp.packet.PacketPile.from_bytes(certificate):
        packets += [bytes(packet), *revocations.get((packet.key_id or "").upper(), ())]
    return bytes(pgp.Cert.from_bytes(b"".join(packets)))


@functools.lru_cache(maxsize=64)
def _revocations(certificate: bytes) -> dict[str, list[bytes]]:
    """The revocation packets of a certificate, by the id of the key that they follow."""
    pgp, key_id = _sequoia().packet, ""
    kinds = (pgp.SignatureType.KeyRevocation, pgp.SignatureType.SubkeyRevocation)
    found: dict[str, list[bytes]] = {}
    for packet in pgp.PacketPile.from_bytes(certificate):
        key_id = packet.key_id or key_id
        if _type_of(packet) in kinds:
            found.setdefault(key_id.upper(), []).append(bytes(packet))
    return found


def _type_of(packet: Any) -> Any:
    """Returns a signature's type; None for any other packet, and for a type that is unknown."""
    try:
        return packet.signature_type
    except RuntimeError:
        return None


def validity_of(certificate: bytes) -> tuple[float, str]:
    """Returns (the Unix time until which an OpenPGP key can sign, an error message if it cannot
    sign now). It takes expiry and revocations into account, and the message has the cause and the
    fix.
    """
    pgp, revoked = _sequoia(), revoked_keys(certificate)
    primary, ends = _expiries(certificate)
    if left := [end for key_id, end in ends.items() if key_id not in revoked]:
        end = min(primary, max(left))
        return end, "" if end > time.time() else f"it or its signing subkey is expired; {_EXTEND}"
    packets = (packet for found in _revocations(certificate).values() for packet in found)
    dates = filter(None, (pgp.Sig.from_bytes(packet).created for packet in packets))
    end = min(expiry_of(certificate), max((one.timestamp() for one in dates), default=math.inf))
    if next(iter(pgp.packet.PacketPile.from_bytes(certificate))).key_id.upper() in revoked:
        return end, f"it is revoked; {_NEW_KEY}"
    return end, f"its signing subkey is {'revoked' if ends else 'missing'}; {_NEW_SUBKEY}"


def why_key_is_invalid(key_id: str, certificates: Sequence[bytes]) -> str:
    """Returns why an OpenPGP key or subkey is not accepted (revoked, expired, or not for signing),
    or "" if it is accepted.
    """
    if any(key_id in revoked_keys(one) for one in certificates):
        return f"its key {key_id} is revoked"
    if all(expiry_of(one, key_id) <= time.time() for one in certificates):
        return f"its key {key_id} is expired; {_EXTEND}"
    if not any(key_id in _expiries(one)[1] for one in certificates):
        return f"its key {key_id} is not a signing key"
    return ""


def expiry_of(certificate: bytes, key_id: str = "") -> float:
    """Returns the Unix time at which an OpenPGP (sub)key expires, or infinity. Without `key_id`, it
    is the time at which the last key that may sign expires.
    """
    primary, ends = _expiries(certificate)
    return min(primary, max((ends[one] for one in ends if key_id in ("", one)), default=math.inf))


@functools.lru_cache(maxsize=64)
def _expiries(certificate: bytes) -> tuple[float, dict[str, float]]:
    """The primary key's expiry, and that of each signing key, which pysequoia does not know."""
    parsed = _sequoia().Cert.from_bytes(certificate)
    signed = _self_signatures(bytes(parsed))
    ends: dict[str, float] = {}
    # Very old keys have no flags, and may sign.
    for key, _, signature in sorted(signed, key=lambda one: one[2].key_flags is not None):
        flags, period = signature.key_flags, signature.key_validity_period
        ends[key.key_id.upper()] = (key.key_created + period).timestamp() if period else math.inf
        if flags and not flags.signing:
            del ends[key.key_id.upper()]
    primary: float = parsed.expiration.timestamp() if parsed.expiration else math.inf
    # Sequoia asks only the primary user id, and gpg the newest one that has an expiry.
    for key, user_id, signature in reversed(signed):
        if user_id is not None and (period := signature.key_validity_period):
            return min(primary, (key.key_created + period).timestamp()), ends
    return primary, ends


def _self_signatures(certificate: bytes) -> list[tuple[Any, str | None, Any]]:
    """Returns (key, user id, newest self-signature) for each key and user id, oldest first.

    It leaves out revoked user ids, and verifies nothing.
    """
    pgp = _sequoia().packet
    key, *packets = pgp.PacketPile.from_bytes(certificate)
    kinds, own = pgp.SignatureType, (key.key_id, key.fingerprint)
    user_id, found = None, []
    for packet in packets:
        if packet.key_id:
            key, user_id = packet, None
        elif not packet.signature_created:
            user_id = packet.user_id or ""  # a photo has none
        elif _type_of(packet) in (None, kinds.KeyRevocation, kinds.SubkeyRevocation):
            continue
        elif packet.issuer_key_id in own or packet.issuer_fingerprint in own:
            found.append((key, user_id, packet))
    found.sort(key=lambda one: one[2].signature_created)
    newest = {(one[0].key_id, one[1]): one for one in found}.values()
    bound = [one for one in newest if one[2].signature_type != kinds.CertificationRevocation]
    return sorted(bound, key=lambda one: one[2].signature_created)


def public_key_of(private_key: bytes) -> str:
    """Returns the public half of an OpenPGP or SSH private key, in the text form that gpg or
    ssh-keygen exports. Raises ValueError.
    """
    if is_openpgp(private_key):
        try:
            return str(_sequoia().Tsk.from_bytes(private_key).extract_certificate())
        except RuntimeError as error:
            raise ValueError(_first_line(error)) from None
    return str(_ssh_private_key(private_key).export_public_key().decode())


def sign(private_key: bytes, payload: bytes) -> bytes:
    """Returns a detached signature in text form. Raises ValueError if the key cannot sign."""
    if not is_openpgp(private_key):
        import asyncssh

        return asyncssh.create_sshsig(_ssh_private_key(private_key), payload, namespace=_NAMESPACE)
    pgp = _sequoia()
    try:
        signer = pgp.Tsk.from_bytes(private_key).signer()
        return bytes(pgp.sign(signer, payload, mode=pgp.SignatureMode.DETACHED))
    except RuntimeError as error:
        raise ValueError(_first_line(error)) from None


def signer_of(signature: bytes) -> str:
    """Returns the id of the key that a signature names; empty unless it is one SSH or OpenPGP
    signature.
    """
    if len(signature) > _SIGNATURE_BYTES_MAX or not _ARMOR.fullmatch(signature):
        return ""
    try:
        if not signature.startswith(b"-----BEGIN PGP"):
            return ssh_key_id(_ssh_key_in(signature))
        _plain_packets(signature)
        (packet,) = _sequoia().packet.PacketPile.from_bytes(signature)
        return str(packet.issuer_key_id or packet.issuer_fingerprint or "")[-16:].upper()
    except ValueError, RuntimeError:
        return ""


def verify_signature(payload: bytes, signature: bytes, certificates: Sequence[bytes]) -> bool:
    """Returns whether `signature` is a valid SSH or OpenPGP signature of `payload` by the key that
    it names. An SSH signature holds its key. An OpenPGP key must be in a certificate that lets it
    sign now.
    """
    try:
        if signature.startswith(b"-----BEGIN PGP"):
            return any(_verifies_openpgp(payload, signature, one) for one in certificates)
        import asyncssh

        key = asyncssh.public_key.decode_ssh_public_key(_ssh_key_in(signature))
        allowed = b"signer " + key.export_public_key()
        return asyncssh.validate_sshsig(payload, signature, "signer", allowed, namespace=_NAMESPACE)
    except ValueError, RuntimeError:  # the libraries' ways to say no
        return False


def _verifies_openpgp(payload: bytes, signature: bytes, certificate: bytes) -> bool:
    from quorepo.storage.git.signatures.earlier_signatures import (
        may_sign_now,
        verify_earlier_signature,
    )

    pgp, key_id = _sequoia(), signer_of(signature)
    parsed, cert = pgp.Sig.from_bytes(signature), pgp.Cert.from_bytes(certificate)
    # A signature in text mode would also fit a commit with other line ends.
    if parsed.signature_type != pgp.packet.SignatureType.Binary:
        return False
    # Sequoia checks a key at the time in the signature, which the signer can choose.
    if why_key_is_invalid(key_id, [certificate]) or not may_sign_now(
        pgp, certificate, key_id, int(time.time())
    ):
        return False
    try:
        valid = pgp.verify(payload, lambda _ids: [cert], signature=parsed).valid_sigs
    except RuntimeError:
        return verify_earlier_signature(pgp, payload, signature, key_id, cert)
    # The id is an unsigned hint, and Sequoia also tries other keys.
    return any(one.signing_key.upper().endswith(key_id) for one in valid)


def unsupported_form(signature: bytes) -> str:
    """Returns why a commit or tag signature's format is not supported, such as OpenPGP's text mode,
    or "" if it is supported. The signature must be one that `signer_of` has accepted.
    """
    if not signature.startswith(b"-----BEGIN PGP"):
        is_certified = b"-cert-v01@openssh.com" in _ssh_key_in(signature)[:64]
        return "it is signed with an SSH certificate, not a plain key" if is_certified else ""
    pgp = _sequoia().packet
    try:
        (packet,) = pgp.PacketPile.from_bytes(signature)
        if packet.signature_type == pgp.SignatureType.Text:
            return "its signature is in text mode, not in binary mode"
    except RuntimeError:
        return "its signature is of an unknown type"
    if packet.signature_created and packet.signature_created.timestamp() > time.time() + _SKEW_S:
        return "its signature is dated in the future; check the signer's clock"
    return ""


def _ssh_key_in(signature: bytes) -> bytes:
    raw = base64.b64decode(signature.split(b"-----")[2])
    return raw[_SSH_KEY_OFFSET:][: int.from_bytes(raw[_SSH_KEY_OFFSET - 4 : _SSH_KEY_OFFSET])]


@functools.lru_cache(maxsize=1)
def _ssh_private_key(content: bytes) -> Any:
    import asyncssh

    return asyncssh.import_private_key(content)


def _sequoia() -> Any:
    try:
        return importlib.import_module("pysequoia")
    except ModuleNotFoundError:
        raise Rejected(
            "OpenPGP needs the package pysequoia, which this node lacks",
            next_step="use an SSH key, or ask an operator to install it",
        ) from None


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0][:200]
