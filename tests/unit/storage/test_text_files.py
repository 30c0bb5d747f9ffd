"""A user's file is decoded by its byte order mark, and otherwise as UTF-8."""

import pytest

from quorepo.storage.text_files import UndecodableText, as_utf8, decode_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_byte_order_mark_selects_the_encoding_and_is_dropped(encoding):
    assert decode_text("\N{BYTE ORDER MARK}clé".encode(encoding)) == "clé"


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("secret clé".encode("cp1252"), "is not UTF-8 at byte 9"),
        ("secret".encode("utf-16-le"), "is binary, or UTF-16 without a byte order mark"),
        ("secret".encode("utf-16")[:-1], "has a UTF-16 byte order mark but is not valid UTF-16"),
    ],
)
def test_decode_error_names_the_cause_without_quoting_the_content(content, cause):
    with pytest.raises(UndecodableText) as refusal:
        decode_text(content)
    assert str(refusal.value) == f"{cause}; save it as UTF-8"


def test_file_without_a_byte_order_mark_is_unchanged():
    assert as_utf8(b"cl\xe9\0") == b"cl\xe9\0"
