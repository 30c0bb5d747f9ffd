"""Checks of blobs that git reads as instructions: `.gitmodules` and `.gitattributes`.

Owns git's rules (fsck.c: fsck_blob, submodule-config.c) and a parser of git's configuration syntax
that reads what git's own reads (config.c), damaged files up to the damage included: a more
tolerant or a stricter parser would let an attacker hide a line from the check. Knows nothing of
packs.
"""

import contextlib
import re
from collections.abc import Iterator
from urllib.parse import unquote_to_bytes

_GITMODULES_BYTES_MAX = 1024 * 1024
_GITATTRIBUTES_BYTES_MAX = 100 * 1024 * 1024  # attr.h: ATTR_MAX_FILE_SIZE
_GITATTRIBUTES_LINE_BYTES_MAX = 2048  # attr.h: ATTR_MAX_LINE_LENGTH

_CURL_SCHEMES = (b"http", b"https", b"ftp", b"ftps")
_RELATIVE = re.compile(rb"\.\.?[/\\]")
_LEADING_DOTS = re.compile(rb"(?:\.\.?/)*")
_HOST_AND_PORT = re.compile(rb"(?!:)[\w.:\[\]-]+")  # urlmatch.c: URL_HOST_CHARS
_BAD_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_SPACE = b" \t\n\r"  # git-compat-util.h: isspace
_ESCAPES = {0x74: 0x09, 0x62: 0x08, 0x6E: 0x0A, 0x5C: 0x5C, 0x22: 0x22}

Problem = tuple[str, str]  # message id, text


class ConfigSyntaxError(ValueError):
    """Raised at the first syntax error in a git configuration file, such as `.gitmodules`."""


def gitmodules_problems(content: bytes) -> Iterator[Problem]:
    """Yields what is dangerous about a `.gitmodules` blob, as (message id, text)."""
    if len(content) > _GITMODULES_BYTES_MAX:
        yield "gitmodulesLarge", ".gitmodules too large to parse"
        return
    try:
        for name, key, value in _submodule_variables(content):
            yield from _submodule_problems(name, key, value)
    except ConfigSyntaxError:
        yield "gitmodulesParse", "could not parse gitmodules blob"


def gitmodules_warnings(content: bytes) -> Iterator[Problem]:
    """Yields the submodule URLs that are harmless but malformed, such as `https://HOST:OWNER/NAME`.

    They are fsck errors since git 2.44. Old histories have them, so they never refuse a push.
    """
    if len(content) > _GITMODULES_BYTES_MAX:
        return
    with contextlib.suppress(ConfigSyntaxError):  # `gitmodules_problems` reports it
        for _, key, value in _submodule_variables(content):
            url = _curl_url(value) if key == b"url" and value else None
            if url is not None and not _is_well_formed(url):
                # Without the user and the password, because this text may be stored.
                shown = _shown(url.rpartition(b"@")[2])
                text = f"malformed submodule url: {shown}; clones that check objects will fail"
                yield "gitmodulesUrl", text


def _submodule_variables(content: bytes) -> Iterator[tuple[bytes, bytes, bytes | None]]:
    """Yields (submodule name, key, value). Raises ConfigSyntaxError."""
    for variable, value in parse_config(content):
        section, _, rest = variable.partition(b".")
        name, dot, key = rest.rpartition(b".")
        if section == b"submodule" and dot:
            yield name, key, value


def gitattributes_problems(content: bytes) -> Iterator[Problem]:
    """Yields what is wrong with a `.gitattributes` blob, as (message id, text)."""
    if len(content) > _GITATTRIBUTES_BYTES_MAX:
        yield "gitattributesLarge", ".gitattributes too large to parse"
    elif max(map(len, content.split(b"\0", 1)[0].split(b"\n"))) >= _GITATTRIBUTES_LINE_BYTES_MAX:
        yield "gitattributesLineLength", ".gitattributes has too long lines to parse"


def _submodule_problems(name: bytes, key: bytes, value: bytes | None) -> Iterator[Problem]:
    # C strings: git sees nothing behind a NUL.
    name = name.split(b"\0", 1)[0]
    if not name or b".." in re.split(rb"[/\\]", name):
        yield "gitmodulesName", f"disallowed submodule name: {_shown(name)}"
    if value is None:
        return
    value = value.split(b"\0", 1)[0]
    if key == b"url" and not _is_harmless_url(value):
        yield "gitmodulesUrl", f"disallowed submodule url: {_shown(value)}"
    if key == b"path" and value.startswith(b"-"):
        yield "gitmodulesPath", f"disallowed submodule path: {_shown(value)}"
    if key == b"update" and value.startswith(b"!"):
        yield "gitmodulesUpdate", f"disallowed submodule update setting: {_shown(value)}"


def _is_harmless_url(url: bytes) -> bool:
    """Whether a submodule's URL passes git's check_submodule_url (submodule-config.c;
    CVE-2018-17456, CVE-2020-5260, CVE-2020-11008)."""
    if url.startswith(b"-"):
        return False
    if _RELATIVE.match(url) or url.startswith(b"git://"):
        if b"\n" in unquote_to_bytes(url):
            return False
        dots = _LEADING_DOTS.match(url)
        leading = dots.group() if dots else b""
        return not (b"../" in leading and url[len(leading) : len(leading) + 1] in (b":", b"/"))
    for_curl = _curl_url(url)
    return for_curl is None or _has_plain_host(for_curl)


def _curl_url(url: bytes) -> bytes | None:
    """Returns the URL that git would give to curl; None for any other transport."""
    for scheme in _CURL_SCHEMES:
        if url.startswith((scheme + b"::", scheme + b"://")):
            return url.removeprefix(scheme + b"::")
    return None


def _is_well_formed(url: bytes) -> bool:
    """Whether git's url_normalize accepts the URL's host, port and escapes."""
    host = _host_and_port(url)
    _, colon, port = host.rpartition(b"]")[2].rpartition(b":")
    if colon and port and not (port.isdigit() and 0 < int(port.lstrip(b"0")[:6] or 0) <= 65535):
        return False
    return bool(_HOST_AND_PORT.fullmatch(host)) and not _BAD_ESCAPE.search(url)


def _host_and_port(url: bytes) -> bytes:
    authority = re.split(rb"[/?#]", url.partition(b"://")[2], maxsplit=1)[0]
    return authority.split(b"@", 1)[-1]


def _has_plain_host(url: bytes) -> bool:
    """Whether the URL has a host, and passes git's credential_from_url_gently (credential.c)."""
    scheme, separator, _ = url.partition(b"://")
    if not scheme or not separator or b"\n" in unquote_to_bytes(url):
        return False
    host = _host_and_port(url)
    return bool(host) and b"\r" not in unquote_to_bytes(host)


def parse_config(content: bytes) -> Iterator[tuple[bytes, bytes | None]]:
    """Yields the variables of a configuration file in order, as (section[.subsection].key, value).

    The value is None for a key without "=". Raises ConfigSyntaxError where git stops.
    """
    # git reads a missing last newline, and every CRLF, as LF (config.c: get_next_char).
    text = content.removeprefix(b"\xef\xbb\xbf").replace(b"\r\n", b"\n") + b"\n"
    prefix = b""  # git takes a key before the first section as it is
    position = 0
    while position < len(text):
        byte = text[position]
        if byte in _SPACE:
            position += 1
        elif byte in b"#;":
            position = text.index(b"\n", position)
        elif byte == 0x5B:
            section, position = _parse_section(text, position + 1)
            prefix = section + b"."
        elif byte < 0x80 and chr(byte).isalpha():
            key, value, position = _parse_variable(text, position)
            yield prefix + key, value
        else:
            raise ConfigSyntaxError(f"unexpected byte {byte:#x} at {position}")


_NEWLINE = ord("\n")
_QUOTE = ord('"')
_BACKSLASH = ord("\\")
_SECTION = re.compile(rb"([0-9A-Za-z.-]+)([ \t\r]+\"((?:[^\"\\\n]|\\[^\n])*)\")?\]")
_KEY = re.compile(rb"([0-9A-Za-z-]+)[ \t]*(=|\n)")


def _parse_section(text: bytes, position: int) -> tuple[bytes, int]:
    match = _SECTION.match(text, position)
    if match is None:
        raise ConfigSyntaxError(f"bad section header at {position}")
    base = match[1].lower()
    if match[2] is not None:
        base += b"." + re.sub(rb"\\(.)", rb"\1", match[3], flags=re.DOTALL)
    return base, match.end()


def _parse_variable(text: bytes, position: int) -> tuple[bytes, bytes | None, int]:
    match = _KEY.match(text, position)
    if match is None:
        raise ConfigSyntaxError(f"bad key at {position}")
    key = match[1].lower()
    if match[2] == b"\n":
        return key, None, match.end()
    value, position = _parse_value(text, match.end())
    return key, value, position


def _parse_value(text: bytes, position: int) -> tuple[bytes, int]:
    """Parses a value as git's config.c does; returns it and where the next line starts."""
    value = bytearray()
    quoted = commented = False
    spaces = 0  # unquoted ones, held back because those at the end of the value do not count
    while True:
        # An escaped last newline ends the file, and the value.
        byte = text[position] if position < len(text) else _NEWLINE
        position += 1
        if byte == _NEWLINE:
            if quoted:
                raise ConfigSyntaxError("unterminated quote")
            return bytes(value), position

        if commented:
            continue
        if not quoted and byte in _SPACE:
            if value:  # leading spaces are dropped
                spaces += 1
            continue
        if not quoted and byte in b"#;":
            commented = True
            continue

        value += b" " * spaces
        spaces = 0
        if byte == _QUOTE:
            quoted = not quoted
        elif byte == _BACKSLASH:
            escaped = text[position] if position < len(text) else _NEWLINE
            position += 1
            if escaped == _NEWLINE:
                continue  # the value continues on the next line
            if escaped not in _ESCAPES:
                raise ConfigSyntaxError(f"unknown escape at {position}")
            value.append(_ESCAPES[escaped])
        else:
            value.append(byte)


def _shown(value: bytes) -> str:
    """The value for an error message: short and printable."""
    return value[:200].decode("utf-8", "backslashreplace")
