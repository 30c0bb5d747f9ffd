"""The text of a public key file, however it was saved, for the client and for the node.

Owns the forms of a file, and must not check the key in it. Errors never repeat the text, which may
be a private key. Their messages continue after a subject: "this is a private key".
"""

from __future__ import annotations

import base64
import codecs
import re

LABEL_CHARACTERS_MAX = 200
_PRIVATE = re.compile(r"PRIVATE KEY( BLOCK)? ?--|PuTTY-User-Key-File")
_LINE = re.compile(r"((?:ssh|ecdsa|sk)-\S+)\s+AAAA[A-Za-z0-9+/]*=*(\s.*)?")
_RFC_4716 = re.compile(
    r"^---- BEGIN SSH2 PUBLIC KEY ----\n((?:(?!---- ).*\n)*)---- END SSH2 PUBLIC KEY ----",
    re.MULTILINE,
)
_BINARY_OPENPGP = re.compile(rb"(\x98.|\x99..|\xc6..?)\x04", re.DOTALL)  # a public key packet
# An SSH key's base64 begins with its type: ssh-rsa or ssh-dss, ssh-ed25519, ecdsa-, sk-.
_ANY_PUBLIC = re.compile(
    r"AAAA(B3NzaC1|C3NzaC1|E2VjZHNh|GnNrLXNz|InNrLWVj)|-cert-v01@openssh\.com\s"
    r"|-- ?BEGIN (\w+ )?(PUBLIC KEY|CERTIFICATE)"
)
_WANTED = "give one key as in ~/.ssh/id_ed25519.pub, or as PuTTYgen's 'Save public key' writes it"
CERTIFICATE = (
    "is a certificate, which never logs in here; give the plain key, such as id_ed25519.pub "
    "beside id_ed25519-cert.pub"
)


def holds_public_key(text: str) -> bool:
    """Whether a text contains a public key or a certificate, even a cut or unusable one."""
    return bool(_ANY_PUBLIC.search(text))


def public_lines(content: str | bytes, wanted: str) -> list[str]:
    """The lines that are not empty. Raises ValueError for a private key; it ends with `wanted`."""
    if isinstance(content, bytes):
        encoding = "utf-8"
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # PowerShell's `>`
            encoding = "utf-16"
        elif 0 in content[:2]:
            encoding = "utf-16-le" if content[0] else "utf-16-be"
        content = content.decode(encoding, "replace")
    if found := _PRIVATE.search(content):
        kind = " of PuTTY (.ppk)" if found[0].startswith("PuTTY") else ""
        raise ValueError(f"is a private key{kind}, which must stay secret; {wanted}")
    return [line.strip() for line in content.lstrip("\ufeff").splitlines() if line.strip()]


def openpgp_block(content: str | bytes) -> str:
    """An armored OpenPGP key without its comments; empty for other text. Raises ValueError."""
    if isinstance(content, bytes) and _BINARY_OPENPGP.match(content):
        raise ValueError("is a binary OpenPGP key; export it with `gpg --armor --export KEY`")
    lines = public_lines(content, f"{_WANTED}, or the output of `gpg --armor --export KEY`")
    begin = "-----BEGIN PGP PUBLIC KEY BLOCK-----"
    if begin not in lines:
        return ""
    body = [line for line in lines[lines.index(begin) + 1 :] if ":" not in line]
    return "\n".join([begin, "", *body, ""])


def openssh_line(content: str | bytes) -> str:
    """`TYPE KEY [COMMENT]` of a file in OpenSSH's format or that of RFC 4716. Raises ValueError."""
    text = "\n".join(line for line in public_lines(content, _WANTED) if not line.startswith("#"))
    text = _RFC_4716.sub(lambda block: _from_rfc_4716(block[1]), text)
    if text.startswith("-----BEGIN CERTIFICATE"):
        raise ValueError(CERTIFICATE)
    if re.match("-----BEGIN (RSA )?PUBLIC KEY", text):
        raise ValueError(
            "is PEM, not an SSH public key; convert it: ssh-keygen -i -m PKCS8 -f FILE"
        )
    keys = [_LINE.fullmatch(line) for line in text.split("\n")]
    if not keys[0] or not all(keys):
        raise ValueError(f"is not a public key; {_WANTED}")
    if len(keys) > 1:
        raise ValueError(f"holds {len(keys)} keys; {_WANTED}")
    if "-cert-" in keys[0][1]:
        raise ValueError(CERTIFICATE)
    return text


def as_label(name: str) -> str:
    """Returns the name or comment in a key as a valid label."""
    return "".join(c if c.isprintable() else " " for c in name[:LABEL_CHARACTERS_MAX])


def _from_rfc_4716(block: str) -> str:
    """Converts an RFC 4716 key to an OpenSSH line; empty if the block is damaged."""
    lines = block.replace("\\\n", "").split("\n")  # a backslash continues a header
    headers = {tag.lower(): value.strip() for tag, _, value in (x.partition(":") for x in lines)}
    body = "".join(line for line in lines if ":" not in line)
    try:
        key = base64.b64decode(body, validate=True)
        kind = key[4 : 4 + int.from_bytes(key[:4])].decode("ascii")
    except ValueError:
        return ""
    comment = headers.get("comment", "").removeprefix('"').removesuffix('"')
    return f"{kind} {body} {comment}".rstrip()
