"""Extracts the text of a public key from a file, however it was saved, for client and node.

Owns the forms of a file, and must not check the key in it. Errors never repeat the text, which may
be a private key. Their messages continue after a subject: "this is a private key".
"""

import base64
import re

from quorepo.storage.text_files import decode_text

LABEL_CHARACTERS_MAX = 200
_PRIVATE = re.compile(r"PRIVATE KEY( BLOCK)? ?--|PuTTY-User-Key-File")
_LINE = re.compile(r"((?:ssh|ecdsa|sk)-\S+)\s+AAAA[A-Za-z0-9+/]*=*(\s.*)?")
_START = re.compile(r"(?<!\S)(?:ssh|ecdsa|sk)-\S+\s+AAAA")
# The options that sshd(8) allows before a key in authorized_keys.
_OPTIONS = re.compile(
    r"^(?:(?:command|environment|expiry-time|from|permit(?:listen|open)|principals|tunnel)=[^=\s]"
    r"|(?:no-)?(?:\w+-forwarding|\w+-required|cert-authority|pty|restrict|user-rc)[,\s])",
    re.IGNORECASE | re.MULTILINE,
)
# The number of strings in an encoded key, by the start of its type (RFCs 4253, 5656 and 8709, and
# OpenSSH's PROTOCOL.u2f).
_STRINGS = {"ssh-ed": 2, "ssh-rsa": 3, "ssh-dss": 5, "ecdsa-": 3, "sk-ssh-": 3, "sk-ecdsa-": 4}
_PIECES_MAX = 200  # an RSA key of 16,384 bits, at 14 characters a line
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
_HAS_OPTIONS = (
    "has options of authorized_keys, such as from= or command=, which quorepo cannot enforce; "
    "remove them only if the key may log in without these restrictions"
)
CERTIFICATE = (
    "is a certificate, which never logs in here; give the plain key, such as id_ed25519.pub "
    "beside id_ed25519-cert.pub"
)


def contains_public_key(text: str) -> bool:
    """Returns whether a text contains a public key or certificate, even a truncated or bad one."""
    return bool(_ANY_PUBLIC.search(text))


def public_lines(content: str | bytes, wanted: str) -> list[str]:
    """Returns the non-empty lines of a public key file, stripped.

    Raises ValueError for a private key, with a message that ends with `wanted`.
    """
    if isinstance(content, bytes):
        content = decode_text(content, "replace")  # a comment may have another encoding
    if found := _PRIVATE.search(content):
        kind = " of PuTTY (.ppk)" if found[0].startswith("PuTTY") else ""
        raise ValueError(f"is a private key{kind}, which must stay secret; {wanted}")
    return [line.strip() for line in content.lstrip("\ufeff").splitlines() if line.strip()]


def openpgp_block(content: str | bytes) -> str:
    """Returns the armored OpenPGP public key in `content`, without comments; empty if it has none.

    Raises ValueError.
    """
    if isinstance(content, bytes) and _BINARY_OPENPGP.match(content):
        raise ValueError("is a binary OpenPGP key; export it with `gpg --armor --export KEY`")
    lines = public_lines(content, f"{_WANTED}, or the output of `gpg --armor --export KEY`")
    begin = "-----BEGIN PGP PUBLIC KEY BLOCK-----"
    if begin not in lines:
        return ""
    body = [line for line in lines[lines.index(begin) + 1 :] if ":" not in line]
    return "\n".join([begin, "", *body, ""])


def openssh_line(content: str | bytes) -> str:
    """Returns `TYPE KEY [COMMENT]` for a key in OpenSSH's format, even if its line was wrapped, or
    in that of RFC 4716. Raises ValueError."""
    text = "\n".join(line for line in public_lines(content, _WANTED) if not line.startswith("#"))
    text = _RFC_4716.sub(lambda block: _from_rfc_4716(block[1]), text)
    if text.startswith("-----BEGIN CERTIFICATE"):
        raise ValueError(CERTIFICATE)
    if re.match("-----BEGIN (RSA )?PUBLIC KEY", text):
        raise ValueError(
            "is PEM, not an SSH public key; convert it: ssh-keygen -i -m PKCS8 -f FILE"
        )
    if _OPTIONS.search(text) and contains_public_key(text):
        raise ValueError(_HAS_OPTIONS)

    text = _unwrapped(text)
    if (start := _START.match(text)) and "-cert-" in start[0]:
        raise ValueError(CERTIFICATE)
    if "\n" not in text and _LINE.fullmatch(text):
        return text
    if (count := len(_START.findall(text))) > 1:
        raise ValueError(f"holds {count} keys; {_WANTED}")
    raise ValueError(f"is not a public key; {_WANTED}")


def as_label(name: str) -> str:
    """Turns a public key's name or comment into a display label: truncated and printable."""
    return "".join(c if c.isprintable() else " " for c in name[:LABEL_CHARACTERS_MAX])


def _unwrapped(text: str) -> str:
    """Joins a key that a mail or a terminal has wrapped; returns any other text unchanged.

    The breaks may have become spaces, and a comment may look like base64. So only the lengths
    inside the key tell where it ends.
    """
    strings = next((count for start, count in _STRINGS.items() if text.startswith(start)), None)
    if strings is None:
        return text

    words = text.split()
    for end in range(2, min(len(words), _PIECES_MAX + 1) + 1):
        encoded = "".join(words[1:end])
        if _is_whole(encoded, strings):
            comment = " ".join(words[end:])
            is_wrapped = end > 2 or "\n" in text
            if is_wrapped and not (contains_public_key(comment) or _START.search(comment)):
                return f"{words[0]} {encoded} {comment}".rstrip()
            break
    return text


def _is_whole(encoded: str, strings: int) -> bool:
    """Whether base64 holds exactly this many strings, each after its length."""
    try:
        key = base64.b64decode(encoded, validate=True)
    except ValueError:
        return False

    end = 0
    for _ in range(strings):
        end += 4 + int.from_bytes(key[end : end + 4])
    return end == len(key)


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
