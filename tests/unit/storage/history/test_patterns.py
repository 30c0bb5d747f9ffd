"""An expression finds the same whichever of the two libraries runs it: what Python's `re` finds."""

import re
import warnings

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.text.patterns import compile_pattern, for_re2

re2 = pytest.importorskip("re2", reason="no wheel for this machine")

pytestmark = pytest.mark.filterwarnings("ignore:Possible nested set:FutureWarning")

# As people write them who look for something in code.
WRITTEN = [
    rb"TODO|FIXME",
    rb"\bfoo\b",
    rb"^\s*def \w+\(",
    rb"^import (os|sys)$",
    rb"\.py$",
    rb"(?i)error",
    rb"v?\d+\.\d+(\.\d+)*",
    rb"[A-Z][a-z]+([A-Z][a-z]+)+",
    rb"https?://[^\s\"'<>]+",
    rb"[\w.+-]+@[\w-]+\.[a-z]{2,}",
    rb"if \(.*\) {",
    rb"\{\{ *\w+ *\}\}",
    rb"\$\{?[A-Z_]+\}?",
    rb"0x[0-9a-fA-F]{4,8}",
    rb"=\s*$",
    rb"\t+| +$",
    rb"(?:a|ab)(?:c|bcd)d*?",
    rb"(?P<key>\w+)=(?P<value>\S*)",
    rb"[^[]*\[[^]]*\]",
    rb"caf\xc3\xa9",
    "Größe|naïve".encode(),
    rb"\x41\x42?",
    rb"(x+x+)+y",
    rb"a*",
]
OF_RE_ALONE = [
    rb"(\w+) \1",
    rb"foo(?=bar)",
    rb"(?<!un)known",
    rb"a{,3}b",
    rb"[[:alpha:]]+",
    rb"a++b",
    rb"(?>a+)b",
    rb"(?x) a b",
    rb"x\Z",
    rb"\Bfoo",
    rb"\060",
    rb"(?s:.)x",
    rb"k{01}",
    rb"k{1,02}",
    rb"k{1000000000}",
    rb"[^]\S[a]",
]
ATOMS = [
    b"a", b"b", b"A", b"x", b"1", b" ", b".", b"_", b"-", b"/", b"{", b"}", b"\xc3\xa9", b"\xff",
    rb"\.", rb"\w", rb"\W", rb"\d", rb"\D", rb"\s", rb"\S", rb"\b", rb"\t", rb"\v", rb"\x41",
    rb"\\", rb"\[", rb"\-", rb"\ ", b"^", b"$", b"[ab]", b"[^ab]", b"[a-x_]", rb"[\w.-]",
    rb"[^\s]", rb"[\s,]", b"[]a]", b"[^]a]", b"[a-]", rb"[\]a]", b"[a[]", rb"[\W]", b"()",
]  # fmt: skip
REPEATS = [b"", b"", b"", b"*", b"+", b"?", b"*?", b"+?", b"??", b"{2}", b"{1,}", b"{1,2}", b"{0}?",
           b"{01}", b"{0,01}", b"{,1}", b"{,}", b"{}"]  # fmt: skip


def _joined(inner: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    repeated = st.tuples(inner, st.sampled_from(REPEATS)).map(b"".join)
    several = st.lists(repeated, min_size=1, max_size=4).map(b"".join)
    either = st.lists(several, min_size=1, max_size=3).map(b"|".join)
    groups = st.sampled_from([b"(", b"(?:", b"(?P<n>"])
    return st.tuples(groups, either, st.just(b")")).map(b"".join) | several


EXPRESSIONS = st.recursive(st.sampled_from(ATOMS), _joined, max_leaves=10)
PIECES = [b"a", b"b", b"A", b"B", b"x", b"1", b" ", b"\t", b"\n", b"\v", b"\f", b"\r", b"\0", b".",
          b"_", b"-", b"[", b"]", b"{", b"}", b"\\", b"/", b"\xc3\xa9", b"\xc3\x89", b"\xe9",
          b"\xc9", b"\xff", b"\xb5", b"foo", b"Foo bar", b"v1.2", b"a@b.org"]  # fmt: skip
TEXTS = st.lists(st.sampled_from(PIECES), max_size=12).map(b"".join)


def starts(pattern: object, text: bytes) -> list[int | None]:
    """Of the first match in the whole text, and in each line."""
    found = [pattern.search(part) for part in (text, *text.split(b"\n"))]  # type: ignore[attr-defined]
    return [None if match is None else match.start() for match in found]


def check_same(source: bytes, text: bytes, *, ignore_case: bool) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # `[[` may mean something else one day
        try:
            known = re.compile(source, re.MULTILINE | (re.IGNORECASE if ignore_case else 0))
        except re.error:
            return
    other = for_re2(source, ignore_case=ignore_case)
    if other is not None:
        assert starts(other, text) == starts(known, text)


@given(st.sampled_from(WRITTEN), TEXTS, st.booleans())
def test_common_regexes_match_as_in_python_re(
    source: bytes, text: bytes, ignore_case: bool
) -> None:
    check_same(source, text, ignore_case=ignore_case)


@given(EXPRESSIONS, TEXTS, st.booleans())
@example(rb"\s", b"\v", False)
@example(b"\xe9", b"\xc9", True)
def test_random_regexes_match_as_in_python_re(
    source: bytes, text: bytes, ignore_case: bool
) -> None:
    check_same(source, text, ignore_case=ignore_case)


LETTERS = "éÉßẞſsSkKKσςΣiIİıͅ٣²\xa0\x1c\u2028—😀"
WIDE_ATOMS = [*map(str.encode, LETTERS), "[à-ÿ]".encode(), "[^é]".encode(), rb"[^\W\d]", b"[h-t]"]
WIDE_EXPRESSIONS = st.recursive(
    st.sampled_from([atom for atom in ATOMS if atom != b"\xff"] + WIDE_ATOMS), _joined, max_leaves=4
)
WIDE_TEXTS = st.lists(st.sampled_from(PIECES + WIDE_ATOMS), max_size=8).map(b"".join)


@given(WIDE_EXPRESSIONS, WIDE_TEXTS, st.booleans())
@example(rb"\bx", "éx x".encode(), False)
@example(rb"a.b", b"\xe9 a\xffb", False)
@example(b"i", "İ".encode(), True)
def test_regex_matches_unicode_characters(source: bytes, text: bytes, ignore_case: bool) -> None:
    try:
        known = re.compile(source.decode(), re.MULTILINE | (re.IGNORECASE if ignore_case else 0))
    except re.error:
        return
    expected = []
    for part in (text, *text.split(b"\n")):
        match = known.search(part.decode("utf-8", "surrogateescape"))
        before = match and match.string[: match.start()].encode("utf-8", "surrogateescape")
        expected.append(None if before is None else len(before))
    pattern = compile_pattern(source, regular_expression=True, ignore_case=ignore_case)
    assert starts(pattern, text) == expected


@pytest.mark.parametrize("source", [rb"\xc3\xa9", rb"[\x80-\xff]{2}", rb"\303", b"\xa9|\xc3"])
def test_regex_with_byte_escapes_matches_bytes(source: bytes) -> None:
    pattern = compile_pattern(source, regular_expression=True, ignore_case=False)
    assert starts(pattern, "café".encode()) == [3, 3]


def test_regex_on_non_ascii_text_avoids_exponential_backtracking() -> None:
    pattern = compile_pattern(rb"(\w+\w+)+!", regular_expression=True, ignore_case=True)
    assert pattern.search("ü".encode() * 200 + b"\xff") is None


def test_common_regexes_run_on_re2_and_unsupported_ones_on_python_re() -> None:
    """Nearly all that people write is run in a time that the text bounds."""
    assert [source for source in WRITTEN if for_re2(source, ignore_case=False) is None] == []
    assert [one for one in OF_RE_ALONE if for_re2(one, ignore_case=False) is not None] == []


@pytest.mark.parametrize("source", [b"", b"a\nb", b"(", b"[a", b"*a", rb"\Q", b"a{2}{3}"])
def test_invalid_regex_is_refused(source: bytes) -> None:
    with pytest.raises(InvalidArgument):
        compile_pattern(source, regular_expression=True, ignore_case=False)


def test_literal_pattern_ignores_regex_metacharacters() -> None:
    pattern = compile_pattern(b"a.b(", regular_expression=False, ignore_case=True)
    assert starts(pattern, b"axb( A.B(") == [5, 5]


@pytest.mark.parametrize(
    "form", [b"[[:%b:]]", b"[^[:%b:]]", b"[][:%b:]-z]", b"[[:%b:][:digit:]]", rb"\[?[:%b:]"]
)
def test_posix_classes_mean_what_they_mean_to_re2(form: bytes) -> None:
    names = b"alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit"
    text = b"\n".join(b"%c" % byte for byte in range(128))
    for name in names.split():
        pattern = compile_pattern(form % name, regular_expression=True, ignore_case=False)
        assert starts(pattern, text) == starts(re2.compile(form % name), text), name


def test_an_unknown_posix_class_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"class \[:digits:\]"):
        compile_pattern(b"[[:digits:]]", regular_expression=True, ignore_case=False)
