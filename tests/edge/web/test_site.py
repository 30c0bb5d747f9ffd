"""The web handler: routes, rights, headers, the list and the share of outsiders."""

import asyncio
import concurrent.futures
import re
import threading
from urllib.parse import quote

import pytest
from aiohttp import web
from support.access import add_user, create, delete, grant, rename
from support.edge import TOKEN, edge_config, running_edge
from support.git import git
from support.grpc_api import serving_api
from support.pages import Browser
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.features.web import text, wiring
from quorepo.rpc.features.web.page import Route

CURL = {"Accept": "*/*"}
BEARER = {"Authorization": f"Bearer {TOKEN}"}
proceed = threading.Event()


async def echo(page):
    return web.Response(text=repr((page.path, page.rest, page.param_bytes("q"))))


async def stream(page):
    response = web.StreamResponse(headers={"Cache-Control": "public, max-age=60"})
    await response.prepare(page.request)
    await response.write(b"bytes")
    return response


async def held(page):
    await asyncio.to_thread(proceed.wait, PATIENCE_S)
    return web.Response()


async def left(page):
    page.request.transport.abort()
    return await stream(page)


async def broken(page):
    raise ValueError("a secret")


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """An edge with the real pages, and with some that show what the door does."""
    real = wiring._repository_routes
    more = [Route(each.__name__, each) for each in (echo, held, left, broken)]
    more += [Route("stream", stream, is_file=True), Route("writers", echo, right="write")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wiring, "_repository_routes", lambda *given: [*real(*given), *more])
        with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
            yield api


@pytest.fixture
def outsider(api):
    return Browser(api.under_test.address)


@pytest.fixture
def admin(api):
    return Browser(api.under_test.address).sign_in(TOKEN)


@pytest.fixture
def public(api, path):
    create(api, path)
    grant(api, "@anyone", "read", path)
    return path


def listed(shown):
    return [url[1:-5] for url in shown.links() if url.endswith(".git/")]


@pytest.mark.parametrize(
    "name",
    [b"info/refs", b"git-upload-pack", b"x.git/info/refs", b"bundles/a", b"info/lfs/locks",
     b"objects/HEAD", b"a\n%2F \xff?#"],
)  # fmt: skip
def test_file_name_with_special_characters_reaches_the_page_handler_unchanged(
    outsider, public, name
):
    shown = outsider.get(f"/{public}.git/echo/main/{quote(name)}?service=git-upload-pack&q=%FF+a")
    assert shown.text == repr((public, b"main/" + name, b"\xff a"))


@pytest.mark.parametrize("name", ["-/static/x", "-/sign-in", "robots.txt", "a/echo", "a/objects/b"])
def test_git_reaches_a_repository_that_is_named_like_a_page(api, admin, work, name):
    commit = work.commit("first")
    work.git("push", api.under_test.url(name), "main")
    for url in (name, f"{name}.git", f"{name}.git/"):
        assert commit in git("ls-remote", api.under_test.url(url)).stdout
    assert admin.get(f"/{name}.git/").status == 200


def test_non_browser_clients_get_their_usual_statuses_instead_of_web_pages(outsider, public):
    for target, status in {
        "/healthz": 200,
        "/metrics": 404,
        "/no/such": 404,
        f"/{public}.git/HEAD": 403,
        f"/{public}/objects/info/packs": 403,
        f"/{public}.git/info/lfs/other": 501,
    }.items():
        assert outsider.get(target, CURL).status == status, target
    assert outsider.get("/", CURL, "PUT").status == 405
    for target in ("/", f"/{public}", f"/{public}.git/", f"/{public}/echo"):
        assert "go-import" in outsider.get(f"{target}?go-get=1", CURL).text


def test_repository_path_and_clone_url_redirect_to_its_front_page_also_after_a_rename(
    api, outsider, public
):
    for target in (public, f"{public}/", f"{public}.git"):
        assert outsider.get(f"/{target}").headers["Location"] == f"/{public}.git/"
    rename(api, public, f"{public}-new")
    assert outsider.get(f"/{public}").headers["Location"] == f"/{public}.git/"
    moved = outsider.get(f"/{public}.git/echo/a%20b?q=1")
    assert moved.headers["Location"] == f"/{public}-new.git/echo/a%20b?q=1"


def test_a_link_without_dot_git_redirects_unless_it_is_ambiguous(api, outsider, admin, public):
    for below in ("commit/v1", "blob/main/raw/a%20%FF?lines=1", "blob/main/.x", "tags"):
        moved = outsider.get(f"/{public}/{below}", CURL)
        assert moved.headers["Location"] == f"/{public}.git/{below}"
    create(api, f"{public}/raw/main")
    target = f"/{public}/raw/main/blob/a"
    assert "add .git" in admin.get(target, CURL).text
    # The hidden repository changes nothing.
    assert (
        outsider.get(target, CURL).text == outsider.get(f"/{public}.git/raw/main/blob/a", CURL).text
    )
    assert admin.get(f"/{public}/raw/main").headers["Location"] == f"/{public}/raw/main.git/"


def test_download_url_without_dot_git_is_served_without_a_redirect(api, outsider, work, public):
    work.commit("first", {"a b.svg": "<svg/>"})
    work.git("push", api.under_test.url(public), "main", "main:main.patch")
    for below in ("raw/main/a%20b.svg?download=1", "archive/main.tar", "commit/main.patch"):
        short, full = (outsider.get(f"/{public}{end}/{below}", CURL) for end in ("", ".git"))
        assert (short.status, short.body) == (200, full.body)
        for header in ("Content-Security-Policy", "Content-Disposition", "Vary"):
            assert short.headers.get_all(header) == full.headers.get_all(header)


@pytest.mark.parametrize("below", [".git/raw/main/f", "/archive/main.zip", "/commit/main.patch"])
def test_java_client_gets_401_although_it_accepts_html(outsider, path, below):
    java = {"Accept": "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2"}
    assert outsider.get(f"/{path}{below}", java).status == 401


def test_a_private_repository_looks_like_a_missing_one(api, outsider, team):
    user = Browser(outsider.address).sign_in(add_user(api).token)
    targets = [f"/{team}/{end}" for end in ("", "a", "a.git", "a.git/", "a.git/echo", "old.git/")]
    targets += [f"/{team}/{end}" for end in ("a/echo", "a/raw/main/f", "old/raw/main/%FF")]

    def answers():
        asked = [(b, t, h) for b in (outsider, user) for t in targets for h in ({}, CURL)]
        shown = [browser.get(target, headers) for browser, target, headers in asked]
        return [(each.status, each.headers["Location"], each.text) for each in shown]

    missing = answers()
    create(api, f"{team}/old")
    rename(api, f"{team}/old", f"{team}/a")
    assert answers() == missing
    assert user.get(f"/{team}/a.git/").status == 404
    assert outsider.get(f"/{team}/a.git/").headers["Location"] == f"/-/sign-in?next=/{team}/a.git/"


def test_route_that_requires_write_access_refuses_readers(api, outsider, admin, public):
    reader = Browser(outsider.address).sign_in(add_user(api).token)
    target = f"/{public}.git/writers"
    assert [each.get(target).status for each in (outsider, reader, admin)] == [303, 403, 200]


def test_non_browser_clients_get_401_and_private_downloads_are_not_cacheable(api, outsider, path):
    create(api, path)
    target = f"/{path}.git/stream"
    for headers in (CURL, {"Authorization": "Bearer wrong"}):
        refused = outsider.get(target, headers)
        assert (refused.status, refused.headers["WWW-Authenticate"][:5]) == (401, "Basic")
    headers = outsider.get(target, CURL | BEARER).headers
    assert headers["Cache-Control"] == "private, no-store"
    assert headers["Content-Security-Policy"].endswith("; sandbox")
    assert headers["X-Content-Type-Options"] == "nosniff"


def test_pages_and_refusals_are_audited(api, client, path):
    create(api, path)
    reader, other = add_user(api, "read", path), add_user(api)
    for user in (reader, other):
        Browser(api.under_test.address).sign_in(user.token).get(f"/{path}.git/echo")
    records = [record for page in client.audit.pages(path) for record in page.records]
    found = {(r.user, r.reason) for r in records if r.action == "page"}
    assert found == {(reader.user, ""), (other.user, "PERMISSION_DENIED")}


def test_page_csp_allows_no_script_and_stylesheet_is_cached_as_immutable(outsider):
    page, head = outsider.get("/"), outsider.get("/", method="HEAD")
    assert (head.status, head.body) == (200, b"")
    assert page.headers["Content-Security-Policy"].startswith("default-src 'none'; style-src")
    sheet = outsider.get(re.search(r'stylesheet" href="(.*?)"', page.text)[1])
    assert "immutable" in sheet.headers["Cache-Control"]
    of_another_version = outsider.get("/-/static/0.css")
    assert of_another_version.body == sheet.body
    assert of_another_version.headers["Cache-Control"] == "no-cache"
    assert "Disallow: /*.git/\n" in outsider.get("/robots.txt", CURL).text


def test_error_page_names_its_cause_but_hides_internal_details(api, admin, public, monkeypatch):
    shown = admin.get(f"/{public}.git/broken")
    assert (shown.status, "see its log" in shown.text, "secret" in shown.text) == (500, True, False)
    monkeypatch.setattr(api.under_test.core, "has_leader", False)
    shown = admin.get(f"/{public}.git/echo")
    assert (shown.status, "no leader" in shown.text) == (503, True)
    monkeypatch.undo()
    eventually(
        lambda: not api.under_test.edge.replica.directory.is_cut_off, what="the majority is back"
    )


def test_a_long_search_continues_on_the_next_page(api, admin, team, monkeypatch):
    for name in ("a", "wanted"):
        create(api, f"{team}/{name}")
    monkeypatch.setattr("quorepo.cluster.state.lookups.listings._SCANNED_MAX", 1)
    monkeypatch.setattr("quorepo.rpc.edge.access.visible_repositories._BATCHES_MAX", 1)
    first = admin.get(f"/{team}/?q=wanted")
    assert "No match so far" in first.text
    assert listed(admin.get(first.links()[-1])) == [f"{team}/wanted"]


def test_repository_list_is_paginated_searchable_and_shows_only_readable_repositories(
    api, outsider, admin, team
):
    paths = [f"{team}/r{number:02}" for number in range(53)]
    for path in (*paths, f"{team}/gone", f"{team}/<b>&"):
        create(api, path)
    delete(api, f"{team}/gone")
    first = admin.get(f"/{team}")
    assert "&lt;b&gt;&amp;" in first.text
    assert listed(first)[1:] + listed(admin.get(first.links()[-1])) == paths
    assert listed(admin.get(f"/?q={team.upper()}/R5")) == paths[50:]
    user = add_user(api, "read", f"{team}/")
    grant(api, user.user, "none", paths[51])
    grant(api, "@anyone", "read", paths[7])
    assert listed(outsider.get(f"/?q={team}")) == paths[7:8]
    assert listed(outsider.sign_in(user.token).get(f"/{team}/?q=r5")) == [paths[50], paths[52]]


def test_flood_of_anonymous_requests_is_refused_while_users_are_served(
    api, outsider, admin, public
):
    with concurrent.futures.ThreadPoolExecutor(40) as pool:
        flood = [pool.submit(outsider.get, f"/{public}.git/held") for _ in range(40)]
        try:
            refused = next(concurrent.futures.as_completed(flood)).result()
            assert (refused.status, "anonymous users" in refused.text) == (503, True)
            assert admin.get(f"/{public}.git/echo").status == 200
            git("ls-remote", f"http://{outsider.address}/{public}.git")
        finally:
            proceed.set()
    assert outsider.get(f"/{public}.git/echo").status == 200


def test_client_disconnect_is_not_logged_as_an_error(admin, public, caplog):
    caplog.set_level("INFO")
    with pytest.raises(ConnectionError):
        admin.get(f"/{public}.git/left")
    assert admin.get(f"/{public}.git/echo").status == 200
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_pages_can_be_turned_off(tmp_path):
    with running_edge(edge_config(tmp_path / "data", web={"enabled": False})) as server:
        browser = Browser(server.address)
        for target in ("/", "/-/sign-in", "/a.git/", "/a.git/raw/main/b"):
            assert browser.get(target, BEARER).status == 404
        assert browser.post("/-/sign-in", token=TOKEN).status == 404
        for target in ("/team/x.git", "/team/x.git/?tab=readme"):
            assert browser.get(target).text.endswith(f"clone http://{server.address}/team/x.git\n")
        assert browser.get("/x.git", {"Host": "[::"}).status == 404


def test_control_characters_and_invalid_utf8_are_shown_escaped():
    assert text.text("é\n\u202e\x1b".encode() + b"\xff") == r"é\x0a\u202e\x1b\xff"
    assert text.lines(b"a\r\n\tb\r") == "a\n\tb\\x0d"
    assert text.age(2**62) == text.date(-(2**62)) == "unknown date"
