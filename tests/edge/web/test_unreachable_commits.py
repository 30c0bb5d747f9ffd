"""A visitor who may not write sees only what a fetch would give: on no page, by no spelling."""

import hashlib
import itertools
from collections.abc import Iterator
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from support.access import add_user
from support.api.repository_calls import all_pages
from support.edge import TOKEN
from support.git import WorkTree, git
from support.grpc_api import serving_api
from support.pages import Browser

from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.rpc.edge.reads import forks
from quorepo.v1 import ref_pb2, repository_pb2

SECRET = "s3cret"
WRITER = "a-token-that-writes"
# Every way in which a page takes a revision.
PAGES = [
    "commits/{}", "commits/{}/file.txt", "commit/{}", "commit/{}?format=raw",
    "compare/{}", "compare/main...{}", "compare/{}...main", "compare/{}..main",
    "search?q=e&rev={}", "search?q=e&in=names&rev={}", "search?q=e&at={}",
    "tree/{}", "blob/{}/file.txt", "blame/{}/file.txt",
    "raw/{}/file.txt", "archive/{}.zip", "lfs/{}",
]  # fmt: skip


def twin_of(work: WorkTree, oid: str) -> str:
    """Stores another commit whose id has the same first four digits."""
    content = work.git("cat-file", "commit", oid).stdout.encode()
    for number in itertools.count():
        twin = b"%b%b %d\n" % (content, SECRET.encode(), number)
        if hashlib.sha1(b"commit %d\0%b" % (len(twin), twin)).hexdigest()[:4] == oid[:4]:
            break
    stored = git("hash-object", "-w", "-t", "commit", "--stdin", cwd=work.path, stdin=twin)
    return stored.stdout.strip()


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[SimpleNamespace]:
    folder = tmp_path_factory.mktemp("unreachable")
    with serving_api(folder / "data", git={"hidden_refs": ["refs/heads/private"]}) as api:
        edge = api.under_test
        tokens = {"admin": TOKEN, "writer": TokenDigest.of(WRITER, "write")}
        edge.edge.base.users_file.users = FileUsers(tokens)
        work, url = WorkTree(folder / "work"), edge.url("team/app")
        old, ids = work.commit("old"), {}
        main = work.commit("public")
        side = work.commit("on a side branch")
        work.commit("the tip of the side branch")
        work.git("push", url, f"{main}:refs/heads/main")
        work.git("push", url, "HEAD:refs/heads/side")
        for name in ("hidden", "deleted", "forced"):
            work.git("reset", "--hard", main)
            ids[name] = work.commit(f"{SECRET} {name}")
            work.git("push", url, f"HEAD:refs/heads/{name}")
        ids["twin"] = twin_of(work, main)
        work.git("tag", "-m", SECRET, "gone", main)
        for name, text in {"blob": "HEAD:file.txt", "tree": "HEAD:", "tag": "gone"}.items():
            ids[name] = work.git("rev-parse", text).stdout.strip()
        work.git("push", url, "gone", f"{ids['twin']}:refs/heads/twin")
        hide = ref_pb2.RefUpdate(
            name=b"refs/heads/private/x", new_oid=ids["hidden"], expected_old_oid=""
        )
        api.call(
            api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository="team/app", updates=[hide])
        )
        work.git("push", url, ":hidden", ":deleted", ":twin", ":gone", f"+{main}:refs/heads/forced")
        fork = repository_pb2.ForkRepositoryRequest(path="team/app", new_path="team/fork")
        api.call(api.repositories.ForkRepository, fork)
        visitors = {"reader": add_user(api, "read").token, "writer": WRITER, "admin": TOKEN}
        browsers = {name: Browser(edge.address).sign_in(token) for name, token in visitors.items()}
        yield SimpleNamespace(
            ids=ids, old=old, main=main, side=side, work=work, url=url, **browsers
        )


def visit(browser: Browser, page: str, revision: str, path: str = "team/app"):
    return browser.get(f"/{path}.git/{page.format(quote(revision))}")


def test_every_page_that_takes_a_revision_is_covered_by_these_tests():
    listed = {"/" + page.partition("/")[0].partition("?")[0] for page in PAGES}
    assert all_pages() - listed == {"/", "/branches", "/tags", "/ref-log", "/cluster"}


@pytest.mark.parametrize("page", PAGES)
def test_a_reader_cannot_tell_an_unreachable_object_from_a_missing_one(site, page):
    for revision in ("side", site.old, site.side, site.side[:9], f"{site.side}~1", site.main[:4]):
        assert visit(site.reader, page, revision).status == 200, revision
    # One function serves all pages, so one page tries the rarer spellings.
    more = [(40, "^{tree}"), (40, ":file.txt"), (10, "^0")] if page == "commit/{}" else []
    missing = "0123456789" * 4
    for digits, steps in [(40, ""), (10, ""), (40, "~1"), *more]:
        expected = visit(site.reader, page, missing[:digits] + steps)
        assert expected.status == 404
        for name, oid in site.ids.items():
            shown = visit(site.reader, page, oid[:digits] + steps)
            text = shown.text.replace(oid[:digits], missing[:digits])
            assert (shown.status, text) == (404, expected.text), (name, digits, steps)


@pytest.mark.parametrize("page", PAGES)
def test_hidden_ref_name_gives_404_to_readers_and_writers(site, page):
    for name in ("private/x", "heads/private/x", "refs/heads/private/x", "private/x~0"):
        assert visit(site.admin, page, name).status == 200
        assert [visit(one, page, name).status for one in (site.reader, site.writer)] == [404, 404]


@pytest.mark.parametrize("page", PAGES)
def test_writer_sees_unreachable_commits_but_not_those_of_a_forks_source(site, page):
    for oid in (site.ids["deleted"], site.ids["forced"]):
        assert visit(site.writer, page, oid).status == 200
        assert visit(site.writer, page, oid[:10]).status == 200
        for visitor in (site.reader, site.writer):
            assert visit(visitor, page, oid, "team/fork").status == 404
    assert visit(site.writer, page, site.side, "team/fork").status == 200


def test_reachability_check_in_a_worker_gives_the_same_result_for_a_long_history(site, monkeypatch):
    monkeypatch.setattr(forks, "_STEPS_MAX", 0)
    site.work.git("reset", "--hard", site.main)
    below = site.work.commit("below")
    site.work.commit("above")
    site.work.git("push", site.url, "HEAD:refs/heads/new")
    assert visit(site.reader, "commit/{}", below).status == 200
    assert visit(site.reader, "commit/{}", site.ids["forced"]).status == 404


def test_an_unreachable_commit_makes_no_short_id_ambiguous(site):
    shown = visit(site.reader, "commit/{}", site.main[:4])
    assert site.main in shown.text
    assert site.ids["twin"][:8] not in shown.text


def test_lists_and_forms_name_no_hidden_ref(site):
    assert all("private/x" in visit(site.admin, page, "").text for page in ("branches", "ref-log"))
    for page in ("branches", "branches?q=x", "", "commits", "compare", "search", "ref-log"):
        assert "private/x" not in visit(site.writer, page, "").text
        assert "private/x" not in visit(site.reader, page, "").text


def test_the_ref_log_needs_the_right_to_write(site):
    assert visit(site.reader, "ref-log", "").status == 403
    assert f"/team/app.git/commit/{site.ids['forced']}" in visit(site.writer, "ref-log", "").links()
