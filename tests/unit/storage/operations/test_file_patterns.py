"""Which paths a rule's file patterns protect."""

import itertools
import random

import pytest
from support.repositories.packing import git_bytes

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.operations.file_patterns import FilePatterns, checked_file_patterns

NAMES = "a", "b", "a.env"
PARTS = *NAMES, "*", "**", "*.env", "?", "[ab]"


def patterns(text):
    return FilePatterns(checked_file_patterns(text.split()))


def test_patterns_match_plain_paths_as_gitignore_does(work):
    chance = random.Random(1)
    paths = ["/".join(names) for n in (1, 2, 3) for names in itertools.product(NAMES, repeat=n)]

    def pattern():
        body = "/".join(chance.choices(PARTS, k=chance.choice((1, 1, 2, 3))))
        return chance.choice(("", "", "!")) + chance.choice(("", "/")) + body + chance.choice("/  ")

    lists = [[pattern().strip() for _ in range(chance.randint(1, 4))] for _ in range(300)]
    for number, some in enumerate(lists):
        (work.path / str(number)).mkdir()
        (work.path / f"{number}/.gitignore").write_text("\n".join(some))
    asked = "\n".join(f"{number}/{path}" for number in range(len(lists)) for path in paths)
    ignored = git_bytes("check-ignore", "--stdin", cwd=work.path, stdin=asked.encode())
    ignored = set(ignored.decode().split())

    for number, some in enumerate(lists):
        ours = FilePatterns(some)
        expected = [path for path in paths if f"{number}/{path}" in ignored]
        assert [path for path in paths if ours.protects(path.encode())] == expected, some


@pytest.mark.parametrize(
    ("given", "path"),
    [
        *(("/.github/", f"{folder}/x") for folder in (".GitHub", ".github. .", ".git\u200chub")),
        *(("/.github/", f"{folder}/x") for folder in ("GITHUB~1", "GI3F2A~1", ".github::$X")),
        *(("/.github/", path) for path in (".github\\x", "src/..\\.github\\x", ".\\.github/x")),
        ("*.env", "a/PROD.ENV"),
        ("*.env", "a.env:stream"),
        ("/[[:upper:]]akefile", "makefile"),
        ("/café", "CAFE\u0301"),
        ("/* !/docs/", "DOCS/x"),
        ("/* !/docs/", "docs./x"),
        ("/* !/docs/", "docs/..\\x"),
        ("/ci/* !*.md", "ci/run.sh:x.md"),
        ("/ci/* !*.md", "ci/README~1.md"),
        ("*.env !example.env", "EXAMPLE.env"),
    ],
)
def test_file_system_aliases_of_a_protected_path_are_protected(given, path):
    assert patterns(given).protects(path.encode())


@pytest.mark.parametrize(
    ("given", "path"),
    [
        ("/.github/", ".github"),
        ("/.github/", "src/.github/x"),
        ("/.github/", "src/NOTES~1.TXT"),
        ("/.github/", "a-long-name~1/x"),
        ("/.github/", "units/a\\x2db.service"),
        ("/* !/docs/", "docs/a: b./c"),
        ("* !docs/ !docs/**", "docs/نامه\u200cها.md"),
        ("* !*/ !*.md", "a/b.md"),
        ("*.env !example.env", "a/example.env"),
    ],
)
def test_unmatched_paths_are_not_protected(given, path):
    assert not patterns(given).protects(path.encode())


def test_symlink_is_protected_if_a_protected_path_could_resolve_through_it():
    for given, links, free in (
        ("/* !/docs/", "docs", "docs/a"),
        ("/ci/workflows/", "ci CI ci/workflows", "src ci/other src/ci"),
        ("**/deploy/keys", "deploy a/deploy", "a deploy/a"),
        ("*.env", "a.env", "a a/b"),
    ):
        found = [
            p for p in f"{links} {free}".split() if patterns(given).protects(p.encode(), "link")
        ]
        assert found == links.split()


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        *(([text], "empty name") for text in ("", " ", "/", "a//b")),
        (["a", "!"], "empty name"),
        (["# ci"], "comment"),
        (["./ci"], "leading /"),
        ([".github\\workflows"], "separate folders"),
        *(([text], "separately") for text in ("a;b", "a, b", "*.{yml,yaml}", "a\nb", "\ufeffa")),
        *(([text], "separately") for text in (".github .ci", "ci/ Makefile", "a *.env")),
        *(([text], "quotes") for text in ('"*.env"', "'ci/'")),
        ([r"^ci/.*"], "regular expression"),
        *(([text], "not closed") for text in ("a[b", "a\\", "[a/b]")),
        (["x" * 257], "more than 256"),
        (["x"] * 101, "at most"),
        (["!docs/"], "must follow"),
        (["*", "!docs/"], "no effect"),
        ([".github/", "!.github/*.md"], "no effect"),
        (["/*", "!/src/docs/"], "no effect"),
    ],
)
def test_malformed_or_misleading_pattern_is_refused(given, cause):
    with pytest.raises(InvalidArgument, match=cause):
        checked_file_patterns(given)


def test_white_space_around_a_pattern_is_dropped():
    assert checked_file_patterns([" my file\r\n", r"a\,b"]) == ["my file", r"a\,b"]
