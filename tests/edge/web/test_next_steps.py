"""Error pages, ended sessions and the ref log lead somewhere."""

import re
from urllib.parse import urlencode

import pytest
from support.access import add_user, create, revoke_token
from support.edge import TOKEN
from support.pages import Browser

from quorepo.rpc.edge.access.cookies import LIFE_S
from quorepo.storage.packs.pack_set import PackSet


@pytest.fixture
def outsider(api):
    return Browser(api.under_test.address)


@pytest.fixture
def admin(api):
    return Browser(api.under_test.address).sign_in(TOKEN)


def offered(shown) -> list[str]:
    """The URLs of an error page's buttons."""
    return [url for url in shown.links() if f'rel="nofollow" href="{url}"' in shown.text]


def test_every_link_suggested_by_an_error_page_works_for_that_user(
    api, outsider, admin, work, path
):
    work.commit("one", {"dir/a": "a"})
    work.git("push", api.under_test.url(path), "main")
    reader = outsider.sign_in(add_user(api, "read", path).token)

    for browser, target, status, step in [
        (reader, f"/{path}-typo.git/", 404, "All repositories"),
        (reader, f"/{path}.git/tree/mian", 404, "Branches"),
        (admin, f"/{path}.git/commit/{'1' * 40}", 404, "Ref log"),
        (reader, f"/{path}.git/blob/main/dir/gone", 404, "Open the nearest folder"),
        (reader, f"/{path}.git/issues", 404, "Open the repository"),
        (reader, f"/{path}.git/ref-log", 403, "Sign in with another token"),
        (reader, f"/{path}.git/commits?page=x", 400, "Back to the repository"),
    ]:
        shown = browser.get(target)
        assert shown.status == status, target
        assert shown.link(step) in offered(shown)
        for url in offered(shown):
            found = browser.get(url)
            found = browser.get(found.headers["Location"]) if found.status == 303 else found
            assert found.status == 200, (target, url)


def test_error_page_never_links_to_another_site(admin):
    shown = admin.get("//example.com/a.git/issues")
    assert not [url for url in shown.links() if url.startswith("//")]


def test_trailing_slash_on_a_site_page_is_redirected_away(admin):
    assert admin.get("/-/sign-in/?next=/a").headers["Location"] == "/-/sign-in?next=/a"
    assert admin.get("/-/cluster/").headers["Location"] == "/-/cluster"


def test_user_who_cannot_create_repositories_is_told_to_ask_an_admin(api, outsider):
    shown = outsider.sign_in(add_user(api).token).get("/").words()
    assert ("Ask an admin" in shown, "repo create" in shown) == (True, False)


def test_a_session_says_that_its_token_was_revoked(api, outsider, path):
    create(api, path)
    user = add_user(api, "read", path)
    assert "has ended" not in outsider.get("/").text + outsider.get("/-/sign-in").text
    assert "has ended" not in outsider.sign_in(user.token).get("/-/sign-in").text

    revoke_token(api, user)
    assert "Your session has ended" in outsider.get("/").words()
    form = outsider.get(outsider.get(f"/{path}.git/").headers["Location"])
    assert "Sign in with a new token" in form.words()
    assert "expired or was revoked" in outsider.post("/-/sign-in", token=user.token).words()

    outsider.post("/-/sign-out")
    assert "has ended" not in outsider.get("/").text


def test_a_session_says_that_it_has_expired(api, outsider, monkeypatch):
    long_ago_ms = api.under_test.edge.replica.directory.now_ms() - LIFE_S * 1000
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.edge.replica.directory, "now_ms", lambda: long_ago_ms)
        cookie = outsider.post("/-/sign-in", token=TOKEN).headers["Set-Cookie"]
    assert int(re.search(r"Max-Age=(\d+)", cookie)[1]) > LIFE_S
    assert "has ended. Sign in again with the same token" in outsider.get("/-/sign-in").words()

    outsider.cookies = {"quorepo-00000000": "of another cluster on this host"}
    assert "has ended" not in outsider.get("/-/sign-in").text


def test_wrong_credential_increments_the_error_metric_and_a_missing_one_does_not(
    api, outsider, path
):
    def counted() -> float:
        registry = api.under_test.edge.base.metrics.registry
        return registry.get_sample_value("quorepo_edge_errors_total", {"reason": "UNAUTHENTICATED"})

    before, target = counted(), f"/{path}.git/raw/main/a"
    assert [outsider.get(target, h).status for h in ({}, {"Accept": "*/*"})] == [303, 401]
    assert counted() == before
    assert outsider.get(target, {"Authorization": "Bearer wrong"}).status == 401
    assert counted() == before + 1


def test_ref_log_finds_tags_and_links_only_to_objects_that_exist(
    api, admin, work, path, monkeypatch
):
    url = api.under_test.url(path)
    work.commit("one", {"a": "a"})
    work.git("tag", "key", "main:a")
    work.git("push", url, "main", "key")
    dropped = work.commit("two")
    for commit in (dropped, "main~"):
        work.git("tag", "-f", "-m", "Release", "v1", commit)
        work.git("push", "-f", url, "v1")
    work.git("push", url, f"{dropped}:refs/heads/gone")
    work.git("push", url, ":gone")

    shown = admin.get(f"/{path}.git/ref-log?ref=v1")
    assert re.findall(r"refs/tags/v1 (\w+)", shown.words()) == ["forced", "created"]

    shown = admin.get(f"/{path}.git/ref-log")
    printed = re.findall(r'<a class="commit-id"[^>]*>(\w+)', shown.text)
    assert dropped in printed
    assert {admin.get(f"/{path}.git/commit/{oid}").status for oid in printed} == {200}
    assert {admin.get(link).status for link in shown.links() if ".git/" in link} == {200}
    assert f"{work.git('rev-parse', 'key').stdout.strip()} file" in shown.words()

    has = PackSet.__contains__
    monkeypatch.setattr(
        PackSet, "__contains__", lambda it, oid: oid.hex() != dropped and has(it, oid)
    )
    shown = admin.get(f"/{path}.git/ref-log?ref=gone")
    assert f"was {dropped} pruned" in shown.words()
    assert not [link for link in shown.links() if dropped in link]


def test_refused_sign_in_mentions_that_a_user_can_be_disabled(api, outsider):
    user = add_user(api)
    outsider.sign_in(user.token)
    revoke_token(api, user)
    assert "whether your user is disabled" in outsider.get("/-/sign-in").words()
    refused = Browser(outsider.address).post("/-/sign-in", token="unknown")
    assert "whether your user is disabled" in refused.words()


def test_staying_signed_out_stays_on_the_page(api, outsider):
    user = add_user(api)
    outsider.sign_in(user.token)
    revoke_token(api, user)
    action = re.search('action="([^"]*)">Your session', outsider.get("/?q=app").text)[1]
    assert outsider.post(action).headers["Location"] == "/?q=app"
    assert outsider.post("/-/sign-out?next=//example.com").headers["Location"] == "/"


def test_unknown_site_page_is_not_called_a_repository(admin):
    shown = admin.get("/-/login")
    assert (shown.status, "there is no such page" in shown.words()) == (404, True)


def test_empty_repository_offers_a_push_only_to_those_who_can_push(
    api, client, admin, outsider, path
):
    def advising(browser):
        tabs = ("", "commits", "branches", "tags", "search")
        pages = [browser.get(f"/{path}.git/{tab}").words() for tab in tabs]
        return sum(bool(re.search("git push|how to push", words)) for words in pages)

    create(api, path)
    reader = outsider.sign_in(add_user(api, "read", path).token)
    assert (advising(admin), advising(reader)) == (5, 0)
    client.repositories.update(path, read_only=True)
    assert advising(admin) == 0
    assert "It is read-only" in admin.get(f"/{path}.git/").words()


def test_ref_log_shows_the_revisions_that_a_restore_takes(api, client, admin, work, path):
    for message in ("one", "two"):
        work.commit(message)
        work.git("push", api.under_test.url(path), "main")

    shown = admin.get(f"/{path}.git/ref-log").words()
    logged = [str(change.revision) for change in client.refs.log(path)]
    assert re.findall(r"· revision (\S+)", shown) == logged
    assert "quorepo ref restore" in shown
    for name in ("mai", "origin/main"):
        assert "needs a whole name" in admin.get(f"/{path}.git/ref-log?ref={name}").words()


def test_comparison_says_how_to_name_a_fork(api, admin, work, path):
    work.commit("one")
    work.git("push", api.under_test.url(path), "main")
    url = f"http://git.example.com/{path}.git"
    for base, head, advice in [
        (f"{path}:main", "main", "only Head can name a fork"),
        ("main", path, "as FORK:BRANCH"),
        ("main", url, "not its URL"),
        ("main", f"{url}:main", "not its URL"),
    ]:
        sent = admin.get(f"/{path}.git/compare?{urlencode({'base': base, 'head': head})}")
        assert advice in admin.get(sent.headers["Location"]).words(), (base, head)
