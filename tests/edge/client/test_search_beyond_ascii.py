"""Searches of files and of the log find what git finds in a UTF-8 locale."""

import subprocess

import pytest
from support.edge import TOKEN
from support.git import ENVIRONMENT, WorkTree

import quorepo

PATH = "search/letters"
LINES = "Übersicht\nПривет, мир\nGröße\nGROSSE\nΟΔΟΣ\nİzmir\nizmir\nnaïve x\nk\nk{01}\n"


@pytest.fixture(scope="module")
def work(api, tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("letters") / "work")
    work.commit("Čeština opravena", {"a.txt": LINES, "mixed.txt": b"caf\xe9\n\xff \xc3\x9cber\n"})
    work.git("commit", "--allow-empty", "--message=GRÖSSE", "--author=Émile <e@example.org>")
    (work.path / "message").write_bytes("Ärger".encode("latin-1"))
    work.git("-c", "i18n.commitEncoding=ISO-8859-1", "commit", "--allow-empty", "--file=message")
    work.git("push", "--quiet", api.under_test.url(PATH), "main")
    return work


@pytest.fixture(scope="module")
def client(api, work):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


@pytest.mark.parametrize(
    ("pattern", "options"),
    [
        *((text, "-Fi") for text in ("über", "привет", "größe", "οδος", "İZMIR", "IZMIR", "CAF")),
        *((text, "-E") for text in ("Gr[öo]ße", "^Gr..e$", r"^\w+, \w{3}$", r"\bx", "^k{01}$")),
        *((text, "-Ei") for text in ("^übers|МИР$", "gr[öo](ß|ss)e")),
    ],
)
def test_files_are_searched_as_by_git_grep(work, client, pattern, options):
    listed = subprocess.run(
        ["git", "grep", "--line-number", options, pattern],
        cwd=work.path, env=ENVIRONMENT, capture_output=True, check=True,
    )  # fmt: skip
    found = client.commits.search(
        PATH, pattern, regular_expression="E" in options, ignore_case="i" in options
    )
    lines = [b"%b:%d:%b" % (match.path, match.line_number, match.line) for match in found.matches]
    assert lines == listed.stdout.splitlines()


@pytest.mark.parametrize("regular_expression", [False, True])
def test_search_match_column_is_counted_in_bytes_not_characters(client, regular_expression):
    for pattern, columns in (("МИР", [15]), ("über", [1, 3])):
        found = client.commits.search(
            PATH, pattern, ignore_case=True, regular_expression=regular_expression
        )
        assert [match.column for match in found.matches] == columns


@pytest.mark.parametrize("pattern", [r"\AGröße", r"Größe\Z", r"Größe(?!\s)"])
def test_regular_expression_is_matched_line_by_line(client, pattern):
    (match,) = client.commits.search(PATH, pattern, regular_expression=True).matches
    assert match.line_number == 3


@pytest.mark.parametrize(
    ("field", "text"),
    [("author", "émile"), ("message", "čeština"), ("message", "grösse"), ("message", "ärger")],
)
def test_the_log_is_searched_as_by_git_log(work, client, field, text):
    option = {"author": "--author", "message": "--grep"}[field]
    listed = work.git("log", "--format=%H", "-i", f"{option}={text}")
    found = [commit.oid for commit in client.commits.list(PATH, ignore_case=True, **{field: text})]
    assert found == listed.stdout.split() != []
    assert list(client.commits.list(PATH, **{field: text})) == []
