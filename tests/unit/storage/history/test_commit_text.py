"""One parser reads usual, signed and broken commits."""

import pytest

from quorepo.storage.history.text.commit_text import CommitText, commit_text, person_and_date


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        (b"author A\ncommitter C\n", (b"A", b"C", b"", b"")),
        (b"author A\ncommitter C\nencoding x\nOWN a\n \n  b\n", (b"A", b"C", b"x", b"a\n\n b")),
        (b"author A\nOWN a\n b\nOTHER c\n d\nOWN e\n", (b"A", None, b"", b"a\nb\ne")),
        (b"author A\nauthor B\ncommitter C\n more\nbare\nparent x\n", (b"A", b"C", b"", b"")),
        (b"mergetag x\n author A\n \n OWN a\n", (None, None, b"", b"")),
    ],
)
@pytest.mark.parametrize("hash_bytes", [20, 32])
def test_repeated_or_foreign_commit_headers_are_ignored(headers, expected, hash_bytes):
    own, other = (b"gpgsig", b"gpgsig-sha256")[:: 1 if hash_bytes == 20 else -1]
    tree, parent, message = b"11" * hash_bytes, b"22" * hash_bytes, b"m\n\nauthor M\nparent P"
    content = b"tree %b\nparent %b\nparent %b\n" % (tree, parent, parent)
    content += headers.replace(b"OWN", own).replace(b"OTHER", other) + b"\n" + message
    assert commit_text(content, hash_bytes) == CommitText(tree, [parent] * 2, *expected, message)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"A <a> 1 +0130", (b"A <a>", 1, 90)),
        (b"A <a> <b>-1\t-0030 x", (b"A <a> <b>", -1, -30)),
        (b"A <a> 1x +051800", (b"A <a>", 0, 518 * 60)),
        (b"A <a> 1 +0100x", (b"A <a>", 1, 0)),
        (None, (b"", 0, 0)),
    ],
)
def test_a_broken_time_is_1970_and_a_broken_zone_is_utc(line, expected):
    assert person_and_date(line) == expected
