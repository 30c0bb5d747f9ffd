"""The pages of folders and files, raw files and archives."""

import asyncio
import contextlib
import http.client
import io
import os
import re
import tarfile
import threading
import zipfile
from concurrent.futures import Future
from urllib.parse import quote

import pytest
from support.access import add_user, grant
from support.edge import TOKEN
from support.git import WorkTree, git
from support.lfs_http import Lfs
from support.lfs_pointers import oid, pointer
from support.pages import Browser
from support.waiting import PATIENCE_S

from quorepo.rpc.edge.request import read_slots
from quorepo.rpc.features.web import downloads, last_commits, optional_answers
from quorepo.storage.errors import WorkerBug

HOSTILE = ['<b onclick="x">&\'.txt', "50% #1?.txt", "two\nlines", "caf\udce9", "..a", "a\\b", "+ +"]
PICTURE = b"\x89PNG\r\n\x1a\n\0" + bytes(range(256)) * 2000
README = "# Shop\n![logo](art/logo.png) [guide](docs) <script>alert(1)</script>\n"
FILES = {
    "README.md": README,
    ".gitattributes": "*.png filter=lfs\n",
    ".gitmodules": '[submodule "x"]\n\tpath = lib\n\turl = ../lib.git\n',
    "art/logo.png": pointer(PICTURE),
    "docs/README": "plain <b>text</b>\n",
    "docs/info/refs": "not git's\n",
    "app.py": "def one():\n    return 1\n",
    "page.html": "<script>alert(1)</script>\n",
    "drawing.svg": '<svg xmlns="http://www.w3.org/2000/svg"><script>alert(1)</script></svg>',
    "kinds/binary": b"\0\1\2",
    "kinds/empty": b"",
    "kinds/latin": b"caf\xe9\n",
    "kinds/utf-16": "größe\r\n".encode("utf-16"),
    "kinds/utf-32": "größe\n".encode("utf-32"),
    "kinds/picture": PICTURE,
    "kinds/crlf": b"one\r\ntwo\r\n",
    "kinds/long line": "x" * 100_000,
    "kinds/many lines": "line\n" * 200_000,
    "kinds/controls": ("\x01" * 1000 + "\n") * 500,
    "kinds/huge": b"x" * 9_000_000,
    **{f"names/{name}": name.encode(errors="surrogateescape") for name in HOSTILE},
    **{f"many/{number:04}": "" for number in range(1001)},
}


@pytest.fixture(scope="module")
def commits(api, tmp_path_factory):
    """Fills the repository `team/shop`. Its third commit is no longer on any branch."""
    server, work = api.under_test, WorkTree(tmp_path_factory.mktemp("shop"))
    Lfs(server.address, "team/shop").upload(PICTURE)
    os.symlink("docs/README", work.path / "link")
    (work.path / "lib").mkdir()
    work.git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},lib")
    made = [
        work.commit("The <first> commit", FILES),
        work.commit("Return two", {"app.py": "def one():\n    return 2\n"}),
        work.commit("Leak a key", {"key": "secret"}),
    ]
    url = server.url("team/shop")
    work.git("push", url, "main")
    work.git("push", "--force", url, "main~:refs/heads/main", "main~2:refs/heads/old/one")
    return made


@pytest.fixture(scope="module")
def get(api, commits):
    """Gets a URL, or a page of `team/shop`, as a reader."""
    browser = Browser(api.under_test.address).sign_in(add_user(api, "read").token)
    return lambda url, **more: browser.get(
        url if url[:1] == "/" else f"/team/shop.git/{url}", **more
    )


@pytest.fixture(autouse=True)
def _patience(monkeypatch):
    """A slow machine must not make a page lack a part."""
    monkeypatch.setattr(optional_answers, "_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(last_commits, "_SEARCH_S", PATIENCE_S)


def row_of(page, name: str) -> str:
    [row] = [row for row in page.text.split("<tr>") if f">{name}</a>" in row]
    return row.partition("</tr>")[0]


def test_the_front_page_has_files_last_commits_readme_and_clone_url(api, get, commits):
    page = get("")
    assert "Return two" in row_of(page, "app.py")
    assert "The &lt;first&gt; commit" in row_of(page, "docs")
    assert "→ docs/README" in row_of(page, "link")
    assert 'href="/team/lib.git/"' in row_of(page, "lib")
    assert f"http://{api.under_test.address}/team/shop.git" in page.text
    assert "/team/shop.git/tree/old/one" in page.links()
    assert '<h1 id="user-content-shop">' in page.text
    assert "<script" not in page.text
    picture = get(re.search(r'<img src="([^"]*)" alt="logo"', page.text)[1])
    assert (picture.headers["Content-Type"], picture.body) == ("image/png", PICTURE)
    folder = get(get("blob/main/docs").headers["Location"])
    assert "plain &lt;b&gt;text&lt;/b&gt;" in folder.text


def test_an_empty_repository_tells_a_writer_how_to_push(api, client, get, path):
    client.repositories.create(path)
    writer = Browser(api.under_test.address).sign_in(TOKEN)
    assert "git push -u origin" in writer.get(f"/{path}.git/").text
    assert "is empty" in get(f"/{path}.git/").text
    assert "No LFS files" in get(f"/{path}.git/lfs").text


def test_hostile_names_have_working_links(get):
    page = get("tree/main/names")
    assert "<b onclick" not in page.text
    found = []
    for link in (link for link in page.links() if "/blob/" in link):
        file = get(link)
        assert "<b onclick" not in file.text
        raw = get(next(link for link in file.links() if "/raw/" in link))
        assert re.fullmatch(
            r'inline; filename="[\w.+ -]+"(;[^;"]*)?', raw.headers["Content-Disposition"]
        )
        found.append(raw.body.decode(errors="surrogateescape"))
    assert sorted(found) == sorted(HOSTILE)
    assert get("raw/main/docs/info/refs").body == b"not git's\n"
    assert get("raw/main/docs/%2e%2e/app.py").status == 400


def test_a_file_is_highlighted_and_has_links_to_lines_and_a_permalink(get, commits):
    page = get("blob/old/one/app.py")
    assert re.search(r'id="L2"><a href="\?lines=2#L2".*t-keyword">return</span> .*>1<', page.text)
    assert f"/team/shop.git/blob/{commits[0]}/app.py" in page.links()


@pytest.mark.parametrize(
    ("file", "shown"),
    [
        ("kinds/binary", "Binary file"),
        ("kinds/empty", "This file is empty"),
        ("kinds/latin", "caf\\xe9"),
        ("kinds/utf-16", "</a>größe\n</div>"),
        ("kinds/utf-32", "</a>größe\n</div>"),
        ("app.py?lines=2-3", '<div id="L2" class="marked">'),
        ("kinds/crlf", "</a>two\n</div>"),
        ("kinds/long line", "See the whole file"),
        ("kinds/many lines", "See the whole file"),
        ("kinds/controls", "See the whole file"),
        ("kinds/huge", "too large for one page"),
        ("art/logo.png", '<img src="/team/shop.git/raw/'),
        ("drawing.svg", '<img src="/team/shop.git/raw/'),
        ("drawing.svg?plain=1", "&lt;script"),
        ("README.md", '<h1 id="user-content-shop">'),
        ("README.md?plain=1", "# Shop"),
        ("link", 'href="/team/shop.git/blob/main/docs/README"'),
        ("lib", "1" * 40),
    ],
)
def test_blob_and_blame_pages_render_for_every_file_type(get, file, shown):
    page = get(f"blob/main/{quote(file, safe='/?=')}")
    assert shown in page.text
    assert "<script" not in page.text
    assert len(page.body) < 4_200_000
    assert get(f"blame/main/{quote(file, safe='/?=')}").status in (200, 303)


def test_huge_folder_is_paginated(get):
    first, second = get("tree/main/many"), get("tree/main/many?page=2")
    assert "/team/shop.git/tree/main/many?page=2" in first.links()
    assert [page.text.count("/blob/main/many/") for page in (first, second)] == [1000, 1]


def test_page_omits_last_commits_highlighting_and_markdown_rendering_if_they_time_out(
    get, commits, monkeypatch
):
    with monkeypatch.context() as patched:
        patched.setattr(last_commits, "_SEARCH_S", 0)
        assert "first" not in row_of(get("tree/old/one/docs/info"), "refs")
        patched.setattr(optional_answers, "_WAIT_S", 0)
        assert "</a>&lt;script&gt;alert(1)" in get("blob/main/page.html").text
        assert '<pre class="plain-document"># Shop' in get(f"tree/{commits[0]}").text
    assert "first" in row_of(get("tree/old/one/docs/info"), "refs")
    assert "t-tag" in get("blob/main/page.html").text
    assert '<pre class="plain-document"># Shop' in get(f"tree/{commits[0]}").text  # not tried again


def test_a_fault_of_a_worker_is_logged_as_an_error(api, get, monkeypatch, caplog):
    async def fail(*_given):
        raise WorkerBug("KeyError")

    monkeypatch.setattr(api.under_test.edge.content.history, "ask", fail)
    get("blob/main/.gitmodules")
    assert ("ERROR", "optional part of a page omitted") in [
        (r.levelname, r.msg) for r in caplog.records
    ]


def test_404_page_of_a_missing_file_links_to_its_repository(get):
    shown = get("blob/main/none")
    assert (shown.status, "/team/shop.git/" in shown.links()) == (404, True)


def test_slow_anonymous_clients_block_neither_users_nor_other_addresses(
    api, work, path, monkeypatch
):
    server, held, proceed = api.under_test, threading.Semaphore(0), Future()
    proceed.set_running_or_notify_cancel()
    work.commit("first", {"a": "a"})
    work.git("push", server.url(path), "main:refs/heads/日本")
    grant(api, "@anyone", "read", path)
    url, send = f"/{path}.git/archive/{quote('日本')}.zip", downloads._sent

    async def slowly(page, *more):
        if page.param("slow"):
            held.release()
            await asyncio.wrap_future(proceed)
        return await send(page, *more)

    def ask(address, target):
        connection = http.client.HTTPConnection(
            server.address, timeout=PATIENCE_S, source_address=(address, 0)
        )
        stack.callback(connection.close)
        connection.request("GET", target)
        return connection

    monkeypatch.setattr(downloads, "_sent", slowly)
    with contextlib.ExitStack() as stack:
        stack.callback(proceed.set_result, None)
        for _ in range(5):
            ask("127.0.0.1", f"{url}?slow=1")
            assert held.acquire(timeout=PATIENCE_S)
        assert ask("127.0.0.2", url).getresponse().status == 200
        monkeypatch.setattr(read_slots, "_WAIT_S", 0)
        refused = ask("127.0.0.1", url).getresponse()
        assert (refused.status, refused.headers["Retry-After"]) == (503, "1")
        assert b'busy_refusals_total{limit="pages"} 1' in server.edge.base.metrics.text()
        shown = Browser(server.address).get(url, {"Authorization": f"Bearer {TOKEN}"})
    assert zipfile.ZipFile(io.BytesIO(shown.body)).namelist()[-1].endswith("-日本/a")


def test_blame_names_the_commit_of_each_line(get, commits):
    found = re.findall(r'id="L(\d)".*\n.*?/commit/(\w+)"', get("blame/main/app.py").text)
    assert found == [("1", commits[0]), ("2", commits[1])]


@pytest.mark.parametrize(
    "url",
    [
        *("tree/%s", "blob/%s/key", "blame/%s/key", "raw/%s/key", "lfs/%s", "archive/%s.zip"),
        *("commit/%s.patch", "compare/%s..main.diff"),
    ],
)
def test_only_a_writer_sees_a_commit_removed_by_a_force_push(api, get, commits, url):
    writer = Browser(api.under_test.address).sign_in(TOKEN)
    assert writer.get(f"/team/shop.git/{url % commits[2]}").status == 200
    assert get(url % commits[2], headers={"If-None-Match": "*"}).status == 404


def test_the_lfs_page_lists_the_files_of_the_revision_and_the_locks(api, get):
    lfs = Lfs(api.under_test.address, "team/shop")
    lfs.upload(b"of no commit")
    assert lfs.lock("art/<draft>.psd").status == 201
    page = get("lfs")
    assert oid(PICTURE).hex() in row_of(page, "art/logo.png")
    assert "art/&lt;draft&gt;.psd" in page.text
    assert oid(b"of no commit").hex() not in page.text
    assert "stores" not in page.text


@pytest.mark.parametrize(
    ("file", "kind"),
    [
        ("page.html", "text/plain; charset=utf-8"),
        ("drawing.svg", "image/svg+xml"),
        ("kinds/binary", "application/octet-stream"),
        ("kinds/latin", "text/plain"),
        ("kinds/utf-16", "text/plain; charset=utf-16"),
        ("kinds/empty", "text/plain; charset=utf-8"),
        ("kinds/huge", "text/plain; charset=utf-8"),
    ],
)
def test_raw_file_is_sandboxed_and_has_an_etag(get, file, kind):
    raw, head = get(f"raw/main/{file}"), get(f"raw/main/{file}", method="HEAD")
    assert raw.body == os.fsencode(FILES[file])
    for name in ("Content-Type", "Content-Length", "ETag"):
        assert raw.headers[name] == head.headers[name]
    assert (raw.headers["Content-Type"], raw.headers["X-Content-Type-Options"]) == (kind, "nosniff")
    assert re.fullmatch("default-src 'none';.* sandbox", raw.headers["Content-Security-Policy"])
    known = {"If-None-Match": raw.headers["ETag"]}
    assert get(f"raw/main/{file}", headers=known).status == 304
    assert get("raw/main/app.py", headers=known).status == 200


@pytest.mark.parametrize("kind", ["tar.gz", "zip", "tar"])
def test_an_archive_has_one_folder_and_the_content_of_lfs_files(get, kind):
    answer = get(f"archive/old/one.{kind}")
    assert answer.headers["Content-Disposition"] == f'attachment; filename="shop-old-one.{kind}"'
    body, name = io.BytesIO(answer.body), "shop-old-one/art/logo.png"
    with zipfile.ZipFile(body) if kind == "zip" else tarfile.open(fileobj=body) as archive:
        assert (
            archive.read(name) if kind == "zip" else archive.extractfile(name).read()
        ) == PICTURE


@pytest.mark.parametrize("url", ["raw/main/art/logo.png", "raw/main/kinds/picture"])
def test_raw_file_supports_range_requests(get, url):
    whole, size = get(url).headers, len(PICTURE)
    for asked, start, stop in (("9-300000", 9, 300_001), ("-5", size - 5, size), ("0-", 0, size)):
        part = get(url, headers={"Range": f"bytes={asked}", "If-Range": whole["ETag"]})
        assert (part.status, part.body) == (206, PICTURE[start:stop])
        assert part.headers["Content-Range"] == f"bytes {start}-{stop - 1}/{size}"
        assert part.headers["Content-Type"] == whole["Content-Type"]
    assert get(url, headers={"Range": f"bytes={size}-"}).status == 416
    assert get(url, headers={"Range": "bytes=1-", "If-Range": '"other"'}).body == PICTURE


def test_search_escapes_bytes_that_are_not_utf8(get):
    assert "<mark>caf</mark>\\xe9" in get("search?q=caf").text


def arrival(get, url):
    """The answer after a few redirects."""
    for _ in range(4):
        if (shown := get(url)).status != 303:
            break
        url = shown.headers["Location"]
    return shown


def test_the_front_page_finds_a_readme_in_githubs_order(api, get, work, path):
    for folder in ("docs/", "", ".github/"):
        work.commit("more", {f"{folder}README.md": "[next](next.md)"})
        work.git("push", api.under_test.url(path), "main")
        assert f"/{path}.git/blob/main/{folder}next.md" in get(f"/{path}.git/").links()


def test_links_in_a_symlinked_readme_are_relative_to_the_symlink(api, get, work, path):
    os.symlink("docs/index.md", work.path / "README.md")
    work.commit("one", {"docs/index.md": "[a](docs/foo.md) ![b](docs/i.png) [c](LICENSE)"})
    work.git("push", api.under_test.url(path), "main")
    root = f"/{path}.git/"
    front = get(root).text
    for url in ("blob/main/docs/foo.md", "raw/main/docs/i.png", "blob/main/LICENSE"):
        assert f'"{root}{url}"' in front
    assert f"{root}blob/main/docs/LICENSE" in get(f"{root}blob/main/docs/index.md").links()


def test_relative_link_to_another_repository_resolves_in_an_mdx_readme(api, get, work, path):
    work.commit("one", {"README.mdx": f"[shop]({'../' * (path.count('/') + 3)}team/shop)"})
    work.git("push", api.under_test.url(path), "main")
    assert "/team/shop.git/" in get(f"/{path}.git/").links()


def test_file_urls_resolve_through_submodules_and_symbolic_links(api, get, commits, work, path):
    urls = {
        "near": "../" * (path.count("/") + 1) + "team/shop.git # ours",
        "whole": f"http://{api.under_test.address}/team/shop",
        "ssh": "git@git.example.org:team/lib.git",
        "far": "https://me:secret@example.org/lib",
    }
    for name in urls:
        (work.path / name).mkdir()
        work.git("update-index", "--add", "--cacheinfo", f"160000,{commits[0]},{name}")
    for name, target in {"one": "two", "two": "src", "in": "near", "loop": "loop"}.items():
        os.symlink(target, work.path / name)
    modules = "".join(f'[submodule "{n}"]\npath = {n}\nURL = {url}\n' for n, url in urls.items())
    work.commit("one", {".gitmodules": modules, "src/app.py": FILES["app.py"]})
    work.git("push", api.under_test.url(path), "main")
    root = f"/{path}.git/"
    for name in ("near", "whole", "one", "in"):
        assert get(f"{root}raw/main/{name}/app.py").text == FILES["app.py"]
    assert 'class="marked"' in arrival(get, f"{root}blob/main/near/app.py?lines=1-2").text
    assert "https://example.org/lib" in get(root).links()
    there = f"https://git.example.org/team/lib/tree/{commits[0]}/a"
    assert there in arrival(get, f"{root}blob/main/ssh/a").links()
    for missing in (
        "blob/main/loop/a",
        "blob/main/one/a",
        "raw/main/far/a",
        "raw/main/a?nearest=1",
    ):
        assert get(root + missing).status == 404


def test_raw_file_in_a_submodule_requires_read_access_to_the_submodule(api, commits, work, path):
    (work.path / "shop").mkdir()
    work.git("update-index", "--add", "--cacheinfo", f"160000,{commits[0]},shop")
    url = f"http://{api.under_test.address}/team/shop"
    work.commit("one", {".gitmodules": f'[submodule "shop"]\npath = shop\nurl = {url}\n'})
    work.git("push", api.under_test.url(path), "main")
    reader = add_user(api, "read", path)
    browser = Browser(api.under_test.address).sign_in(reader.token)

    assert browser.get(f"/{path}.git/raw/main/shop/app.py").status == 404
    grant(api, reader.user, "read", "team/shop")
    assert browser.get(f"/{path}.git/raw/main/shop/app.py").text == FILES["app.py"]


def test_raw_url_follows_a_symlink_only_to_an_image_and_otherwise_returns_the_link_target(
    api, get, work, path
):
    kept = {"plain": "art/a.png", "out.png": "../a.png", "loop.png": "loop.png", "dir.png": "art"}
    for name, target in {"logo.png": "plain", **kept}.items():
        os.symlink(target, work.path / name)
    work.commit("one", {"art/a.png": PICTURE})
    work.git("push", api.under_test.url(path), "main")
    assert get(f"/{path}.git/raw/main/logo.png").body == PICTURE
    assert {name: get(f"/{path}.git/raw/main/{name}").text for name in kept} == kept


def test_every_entry_of_the_revision_picker_leads_to_a_page(api, get, work, path):
    work.git("tag", "without", work.commit("one", {"src/old": "old"}))
    work.commit("two", {"src/new/file": "new"})
    work.git("tag", "folder", "main:src")
    work.git("push", "--tags", api.under_test.url(path), "main")
    for url in ("tree/main/src/new", "blob/main/src/new/file", "blame/main/src/new/file"):
        choices = re.findall('<a class="choice" href="(.*?)"', get(f"/{path}.git/{url}").text)
        pages = [arrival(get, choice) for choice in choices]
        found = [(page.status, "the nearest folder" in page.text) for page in pages]
        assert found == [(200, False), (200, True)]


def test_git_applies_the_patches_of_commits_and_comparisons(api, get, work, path):
    base = work.commit("one", {"a": "a\n", "moved": "m\n" * 9, "kind": b"\0", "bin": b"\0old"})
    work.git("mv", "moved", "new näme")
    (work.path / "kind").unlink()
    os.symlink("a", work.path / "kind")
    work.commit("Größe\n\nThe reason.", {"bin": PICTURE, "empty": ""})
    work.git("commit", "--amend", "--no-edit", '--author=Zoë "Z" O, Jr <z@example.org>')
    quoted = "diff --git a/q b/q\n--- /dev/null\n+++ b/q\n@@ -0,0 +1 @@\n+only quoted"
    work.commit(f"three\n\n{quoted}", {"a": b"caf\xe9"})
    work.git("switch", "--create", "fix.patch", base)
    work.commit("aside")
    work.git("push", api.under_test.url(path), "main", "fix.patch")

    def text(url):
        return os.fsdecode(get(f"/{path}.git/{url}").body)

    for url, ends in (
        ("commit/main", "main~..main"),
        ("commit/main~0", "main~..main"),
        ("compare/fix.patch", "main...fix.patch"),
        ("compare/main..fix.patch", "main..fix.patch"),
        ("compare/main...main", "main...main"),
    ):
        assert text(f"{url}.diff") == work.git("diff", "--full-index", ends).stdout
    assert "1 commit ahead" in arrival(get, f"/{path}.git/compare/main...fix.patch").text
    work.git("switch", "--orphan", "again")
    for url in (f"commit/{base}.patch", "compare/fix.patch...main.patch"):
        git("am", cwd=work.path, stdin=os.fsencode(text(url)))
    for log in (("--format=%T %an %ae %ad %s",), ("--format=%B", "--skip=1")):
        assert work.git("log", *log, "again").stdout == work.git("log", *log, "main").stdout


def test_diff_download_gets_413_if_a_file_exceeds_the_diff_size_limit(get, commits):
    refused = get(f"commit/{commits[0]}.diff")
    assert (refused.status, "exceeds api.diff_file_bytes_max" in refused.text) == (413, True)


def test_lfs_false_returns_pointers_instead_of_content(get):
    assert get("raw/main/art/logo.png?lfs=false").body == pointer(PICTURE)
    assert pointer(PICTURE) in get("archive/main.tar?lfs=false").body


def test_no_archive_is_built_for_head_or_a_known_etag(api, get):
    built = api.under_test.edge.base.metrics.queries.labels("archive", "worker")._value
    before, tag = built.get(), get("archive/main.zip", method="HEAD").headers["ETag"]
    assert get("archive/main.zip", headers={"If-None-Match": tag}).status == 304
    assert built.get() == before
    assert get("archive/old/one.zip", headers={"If-None-Match": tag}).status == 200
    assert built.get() == before + 1


def test_a_new_tag_changes_the_etag_of_an_archive_that_names_tags(api, get, work, path):
    work.commit("one", {".gitattributes": "version export-subst\n", "version": "$Format:%D$"})
    work.git("push", api.under_test.url(path), "main")
    known = {"If-None-Match": get(f"/{path}.git/archive/main.tar").headers["ETag"]}
    work.git("push", api.under_test.url(path), "main:refs/tags/v1")
    assert b"tag: v1" in get(f"/{path}.git/archive/main.tar", headers=known).body
