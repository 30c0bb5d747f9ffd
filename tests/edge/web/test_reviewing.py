"""A reviewer compares a fork with its source, reads its diff, and sees what CI has noted."""

import html
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.access import add_user, delete, fork, grant, rename, revoke
from support.edge import TOKEN
from support.git import WorkTree, environment_for
from support.grpc_api import serving_api
from support.pages import Browser, Shown
from support.repositories.packing import git_bytes

from quorepo.v1 import common_pb2, ref_pb2, repository_pb2, rule_pb2

MANUAL = Path(__file__).parents[3] / "docs/web.md"
FORK = "agents/run..7"
COMPARISON = f"/team/app.git/compare/main...{FORK}:fix"
LINES = "".join(f"line {number}\n" for number in range(1, 61))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reviewing")
    with serving_api(folder / "data", git={"hidden_refs": ["refs/heads/private"]}) as api:
        edge, work = api.under_test, WorkTree(folder / "work")
        admin = Browser(edge.address).sign_in(TOKEN)
        root = work.commit("root", {"a.txt": f"{LINES}if not safe:\n  run()\n", "b.txt": "a b\n"})
        work.git("push", edge.url("team/app"), "main")
        fork(api, "team/app", FORK)
        front_without_grants = admin.get(f"/{FORK}.git/")

        work.commit("only in the source")
        work.git("push", edge.url("team/app"), "main")
        tips = {}
        for name in ("dropped", "hidden", "fix"):
            work.git("reset", "--hard", root)
            files = {"a.txt": f"{LINES}\tif safe:\n\t  run()\n", "b.txt": "a  b\n"}
            tips[name] = work.commit(f"the agent's {name}", files)
            work.git("push", edge.url(FORK), f"HEAD:refs/heads/{name}")
        hide = ref_pb2.RefUpdate(
            name=b"refs/heads/private/x", new_oid=tips["hidden"], expected_old_oid=""
        )
        api.call(api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository=FORK, updates=[hide]))
        work.git("push", edge.url(FORK), ":dropped", ":hidden", "HEAD:refs/heads/a.patch")

        def reader_of(*paths: str, role: str = "read") -> tuple[Browser, str]:
            made = add_user(api)
            for path in paths:
                grant(api, made.user, role, path)
            return Browser(edge.address).sign_in(made.token), made.user

        yield SimpleNamespace(
            api=api, edge=edge, admin=admin, root=root, tips=tips, reader_of=reader_of,
            front_without_grants=front_without_grants,
        )  # fmt: skip


def words(shown: Shown) -> str:
    text = re.sub(r"</?mark>", "", shown.text)
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", text)).split())


def follow(browser: Browser, shown: Shown, label: str) -> Shown:
    url = re.search(rf'href="([^"#]*)[^>]*>{label}<', shown.text)[1]
    found = browser.get(html.unescape(url))
    assert found.status == 200, words(found)
    return found


@pytest.mark.parametrize("is_in_worker", [False, True])
def test_a_forks_page_leads_to_a_comparison_whose_links_all_work(site, monkeypatch, is_in_worker):
    if is_in_worker:
        monkeypatch.setattr("quorepo.rpc.edge.reads.history._BUDGET", -1)
        monkeypatch.setattr("quorepo.rpc.edge.reads.history._BUDGET_AT_ONCE", -1)
    reader, _ = site.reader_of("team/app", FORK)
    branch = reader.get(f"/{FORK}.git/tree/fix")
    assert "Forked from team/app" in words(branch)

    shown = follow(reader, branch, "Compare with the source")
    assert f"{FORK}:fix is 1 commit ahead of main and 1 commit behind" in words(shown)
    assert "2 files changed" in words(shown)
    assert "only in the source" in words(follow(reader, shown, "1 commit behind"))
    for url in {url.partition("#")[0] for url in shown.links() if ".git/" in url}:
        assert reader.get(url).status == 200, url


def test_a_fork_names_its_source_as_long_as_that_exists(site):
    assert "Forked from team/app" in words(site.front_without_grants)
    fork(site.api, "team/app", "first")
    fork(site.api, "first", "second")
    rename(site.api, "first", "renamed")
    assert "Forked from renamed" in words(site.admin.get("/second.git/branches"))
    delete(site.api, "renamed")
    assert "Forked from" not in words(site.admin.get("/second.git/branches"))


def test_compare_form_and_patch_download_accept_a_fork_as_head(site):
    asked = site.admin.get(f"/team/app.git/compare?base=main&head={FORK}:fix")
    assert "2 files changed" in words(site.admin.get(asked.headers["Location"]))
    assert "3 files changed" in words(site.admin.get(COMPARISON.replace("...", "..")))
    assert site.admin.get(f"{COMPARISON}.patch").text.startswith(f"From {site.tips['fix']}")
    assert site.admin.get(COMPARISON.replace(":fix", ":a.patch")).status == 303

    request = repository_pb2.CreateRepositoryRequest(
        path="other", object_format=common_pb2.OBJECT_FORMAT_SHA256
    )
    site.api.call(site.api.repositories.CreateRepository, request)
    assert "has sha256 objects" in words(site.admin.get("/team/app.git/compare/other:main"))


@pytest.mark.parametrize("ending", ["", ".diff"])
def test_reader_of_only_the_fork_or_only_the_source_learns_nothing_of_the_other(site, ending):
    assert site.admin.get(COMPARISON + ending).status == 200  # fills the caches
    for own, other in (("team/app", FORK), (FORK, "team/app")):
        reader, _ = site.reader_of(own)
        hidden, missing = (
            reader.get(f"/{own}.git/compare/main...{path}:main{ending}")
            for path in (other, "no/such")
        )
        assert hidden.status == missing.status == 404
        assert hidden.text.replace(other, "no/such") == missing.text
        front = reader.get(f"/{own}.git/").text
        assert other not in front
        assert "Forked" not in front


def test_comparison_with_a_fork_shows_only_commits_that_the_user_could_fetch_from_it(site):
    writer, user = site.reader_of("team/app", FORK, role="write")
    assert writer.get(COMPARISON).status == 200
    assert writer.get(COMPARISON.replace(":fix", ":private/x")).status == 404

    # Visible branches had both commits, but only before this reader's time.
    reader, _ = site.reader_of("team/app", FORK)
    assert reader.get(COMPARISON).status == 200
    for name in ("dropped", "hidden"):
        by_id = COMPARISON.replace(":fix", f":{site.tips[name]}")
        assert writer.get(by_id).status == 200
        assert reader.get(by_id).status == 404

    revoke(site.api, user, FORK)
    assert writer.get(COMPARISON).status == 404
    assert writer.get(f"/team/app.git/commit/{site.tips['fix']}").status == 404


@pytest.mark.parametrize("target", [COMPARISON, f"/{FORK}.git/commit/fix"])
def test_a_diff_marks_words_hides_white_space_and_gives_more_context(site, target):
    shown = site.admin.get(target)
    assert "<mark>not </mark>" in shown.text or "<mark> not</mark>" in shown.text
    assert "2 files changed +3 −3" in words(shown)
    assert "are hidden" not in words(shown)

    shown = follow(site.admin, shown, "Hide white space changes")
    assert "2 files changed +1 −1" in words(shown)
    assert "Only white space changed" in words(shown)
    assert "line 57" not in words(shown).replace("@@ line 57", "")

    shown = follow(site.admin, shown, "More context")
    assert "41 41 line 41" in words(shown)
    assert "Changes of white space are hidden" in words(shown)
    assert "1 1 line 1 " in words(follow(site.admin, shown, "More context"))
    assert site.admin.get(f"{target}?context=101").status == 400


def push_notes(site, work: WorkTree, path: str, files: dict[str, bytes]) -> None:
    stream = b"commit refs/notes/commits\ncommitter A <a@b> 0 +0000\ndata 0\n"
    for name, text in files.items():
        stream += b"M 644 inline %b\ndata %d\n%b\n" % (name.encode(), len(text), text)
    git_bytes("fast-import", "--quiet", "--force", cwd=work.path, stdin=stream)
    work.git("push", "--force", site.edge.url(path), "main", "refs/notes/commits")


def test_commit_page_shows_git_notes_at_any_fanout_and_truncates_long_ones(site, tmp_path):
    work = WorkTree(tmp_path / "work")
    flat, deep, long, huge, none = (work.commit(str(number)) for number in range(5))
    notes = {
        flat: "<b>passed\u202e".encode(),
        f"{deep[:2]}/{deep[2:4]}/{deep[4:]}": b"deep down",
        long: b"x" * 500_000,
        huge: b"x" * 2_000_000,
        f"{none}/folder": b"no note",
    }
    push_notes(site, work, "noted", notes)

    def page(oid: str) -> Shown:
        return site.admin.get(f"/noted.git/commit/{oid}")

    assert "&lt;b&gt;passed" in page(flat).text
    assert "\u202e" not in page(flat).text
    assert "deep down" in page(deep).text
    follow(site.admin, page(deep), "History of the notes")
    assert "Notes" not in words(page(none))
    for oid in (long, huge):
        assert len(page(oid).body) < 100_000
        assert follow(site.admin, page(oid), "View the full notes").body == notes[oid]


def test_documented_git_notes_recipe_records_ci_results_that_others_cannot_forge(site, tmp_path):
    fork(site.api, "team/app", "team/tested")
    ci, other = (add_user(site.api, "write", "team/tested") for _ in range(2))
    rule = rule_pb2.Rule(
        path="team/tested", ref_pattern="refs/notes/commits", no_force=True, pushers=[ci.user]
    )
    site.api.call(site.api.rules.SetRule, rule_pb2.SetRuleRequest(rule=rule))
    recipe = re.search(r"```\n(git fetch origin .*?)```", MANUAL.read_text(), re.DOTALL)[1]

    def record(user, build: str) -> subprocess.CompletedProcess[str]:
        work = WorkTree(tmp_path / build)
        url = f"http://{user.user}:{user.token}@{site.edge.address}/team/tested.git"
        work.git("remote", "add", "origin", url)
        work.git("pull", "origin", "main")
        environment = {**environment_for([]), "COMMIT": site.root, "BUILD_URL": build}
        return subprocess.run(
            ["sh", "-ec", recipe], cwd=work.path, env=environment, capture_output=True, text=True,
            check=False,
        )  # fmt: skip

    assert "by rule 'refs/notes/commits'" in record(other, "forged-first").stderr
    assert [record(ci, build).returncode for build in ("one", "two")] == [0, 0]
    assert "by rule 'refs/notes/commits'" in record(other, "forged-later").stderr
    shown = words(site.admin.get(f"/team/tested.git/commit/{site.root}"))
    assert "tests passed: one tests passed: two" in shown
    assert "forged" not in shown
