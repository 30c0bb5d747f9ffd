"""Pages show the text of a source file that git takes for binary. Patches stay git's."""

import html
import random
import re

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.pages import Browser

OLD, NEW = "// a note\nrun(safe)\n", "// a note\nrun(evil)\n"
NOISE = random.Random(1).randbytes(2000) + b"\0\n"
FILES = {
    "nul.js": (OLD.encode(), NEW.replace("note", "\0note").encode()),
    "latin.js": (OLD.encode(), NEW.encode() + b"// caf\xe9 \0 " + b"and more " * 5),
    "windows.js": tuple(text.replace("\n", "\r\n").encode("utf-16") for text in (OLD, NEW)),
    "unmarked.js": (OLD.encode("utf-16-be"), NEW.encode("utf-16-be")),
    "wide.js": (OLD.encode(), NEW.encode("utf-32")),
    "converted.js": (OLD.encode(), OLD.encode("utf-16")),
    "padded.js": (OLD.encode(), NEW.encode() + NOISE),
    "was-link.js": (b"", NEW.encode() + b"\0"),
}


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("nul") / "work")
    link = work.path / "was-link.js"
    link.symlink_to("elsewhere")
    work.git("add", link.name)
    work.commit("old", {name: old for name, (old, _) in FILES.items() if old})
    link.unlink()
    work.commit("new", {name: new for name, (_, new) in FILES.items()})
    return work


@pytest.fixture(scope="module")
def get(work):
    with serving_api(work.path.parent / "data") as api:
        work.git("push", api.under_test.url("app"), "main")
        browser = Browser(api.under_test.address).sign_in(TOKEN)
        yield lambda url: browser.get(url if url.startswith("/") else f"/app.git/{url}").text


def part_of(page, name):
    [part] = [one for one in page.split("<section")[1:] if f"{name}</h3>" in one]
    return part


def words(markup):
    return html.unescape(re.sub(r"<[^>]*>", "", markup))


def link(markup, label):
    return html.unescape(re.findall(r'<a [^>]*href="([^"#]*)', markup.partition(label)[0])[-1])


@pytest.mark.parametrize("name", sorted(FILES.keys() - {"converted.js", "padded.js"}))
def test_diff_and_blob_pages_show_a_source_file_with_nul_as_text(get, name):
    diff = part_of(get("commit/main"), name)
    assert "+run(evil)" in words(diff)
    assert "Binary file" not in diff
    assert "run(evil)" in words(get(f"blob/main/{name}"))


def test_diff_of_a_file_with_nul_is_highlighted_and_shows_the_nul(get):
    page = get("compare/main~1...main")
    assert "U+0000" in part_of(page, "nul.js")
    for mark in ("<mark>evil</mark>", "t-comment", "UTF-16"):
        assert mark in part_of(page, "windows.js")
    assert "U+0000" in get("blame/main/nul.js")


def test_encoding_only_change_is_labelled_and_links_to_the_bytes(get):
    diff = part_of(get("commit/main"), "converted.js")
    assert "UTF-8 → UTF-16" in diff
    assert "Only the encoding changed" in diff
    assert "rU+0000uU+0000n" in words(get(link(diff, "Show its bytes")))


def test_other_binary_files_are_shown_as_text_on_request(get):
    for page in (part_of(get("commit/main"), "padded.js"), get("blob/main/padded.js")):
        assert "Binary file" in page
        assert "evil" not in page
        assert "run(evil)" in words(get(link(page, "Show as text")))


def test_downloaded_diff_is_identical_to_git_diff(get, work):
    assert get("commit/main.diff") == work.git("diff", "--full-index", "main~", "main").stdout
