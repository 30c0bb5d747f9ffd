"""Every page works in a real browser: in both themes, on a phone, by keyboard and without scripts.

The tests share one cluster, and the last ones break it.
"""

import contextlib
import http.client
import os
import signal
from urllib.parse import quote, urlsplit

import pytest
from support.git import WorkTree
from support.waiting import eventually

from browser.hostile import BRANCH, EMPTY, HOSTILE, LONG, SCRIPT
from browser.visitor import LEFT_EDGES

PAUSED = "/-/cluster?paused=1"
NO_PAGES = ("raw", "archive", "info", "sign-out")
PAGES = {
    *("/", "cluster", "front", "tree", "blob", "blame", "commits", "commit", "compare"),
    *("branches", "tags", "search", "ref-log", "lfs"),
}


def kind_of(url):
    """The name of a URL's page."""
    path = urlsplit(url).path
    if ".git" in path:
        return path.partition(".git")[2].strip("/").partition("/")[0] or "front"
    return path.removeprefix("/-/")


def test_every_page_is_reachable_by_clicks_and_renders_without_errors(visit):
    visitor = visit("/")
    tab, seen, to_leave = visitor.tab, {"/"}, [visitor.tab.url]
    visitor.inspect()
    while to_leave and not seen >= PAGES:
        tab.goto(start := to_leave.pop(0))
        links = tab.locator("a[href^='/']:visible")
        for number, href in enumerate(links.evaluate_all("all => all.map(a => a.href)")):
            if (kind := kind_of(href)) in seen or kind in NO_PAGES or EMPTY in href:
                continue
            if kind == "blob" and not href.endswith("README.md"):  # only a text leads to a blame
                continue
            seen.add(kind)
            with tab.expect_navigation() as navigation:
                links.nth(number).click()
            assert navigation.value.status == 200, href
            if kind == "cluster":
                visitor.follow("Pause")
                tab.wait_for_url(lambda url: url.endswith(PAUSED))  # a refresh may have come first
            visitor.inspect()
            to_leave.append(tab.url)
            tab.goto(start)
    assert seen >= PAGES


@pytest.mark.parametrize(
    ("place", "text"),
    [
        ("blob/main/src/main.py#L8", "</pre></td><script>alert(3)</script>"),
        ("blame/main/src/main.py", "</pre></td><script>alert(3)</script>"),
        ("blob/main/picture.svg", "picture.svg"),
        (f"tree/{quote(BRANCH)}/{quote(SCRIPT)}/{LONG}", SCRIPT),
        ("commit/main~1", "<script>alert(5)</script>"),
        (f"compare/main~1...{quote(BRANCH)}", SCRIPT),
        ("lfs", f"{SCRIPT}{LONG}.bin"),
        (f"blob/main/{quote(SCRIPT)}{LONG}.bin", "LFS"),
        ("search?q=alert", "<script>alert(3)</script>"),
        (f"tree/main/{quote(SCRIPT)}/missing", "missing"),
    ],
    ids=lambda value: value[:20],
)
def test_hostile_repository_content_is_shown_as_plain_text(visit, place, text):
    visitor = visit(f"/{HOSTILE}.git/{place}")
    assert text in visitor.text()
    visitor.inspect()


def test_fork_commit_with_word_diff_and_notes_renders_without_errors(visit, cluster, tmp_path):
    work, fork = WorkTree(tmp_path / "work"), f"agents/{'run' * 20}"
    work.commit("Start", {"a.py": 'if not safe:\n    run("one", 1)  # now\n', "b": "a b\n"})
    work.git("push", cluster.url("n1", "team/reviewed"), "main")
    cluster.cli("repo", "fork", "team/reviewed", fork)
    work.commit("Change", {"a.py": 'if safe:\n\trun("two", 1)  # later\n', "b": "a  b\n"})
    work.git("notes", "add", "-m", f"{SCRIPT}{LONG}")
    work.git("push", cluster.url("n1", fork), "main", "refs/notes/commits")

    visitor = visit(f"/{fork}.git/commit/main")
    assert SCRIPT in visitor.text()
    assert "later" in visitor.tab.locator(".added mark").all_inner_texts()
    visitor.inspect()
    visitor.follow("Compare with the source")
    visitor.follow("Hide white space changes")
    assert "Only white space changed" in visitor.text()
    visitor.inspect()


def test_right_to_left_letters_keep_their_order_and_reorder_nothing_else(visit, cluster, tmp_path):
    code = 'x = ["אב גד", 77, 88, "هو", ١, ٢]'
    drawn = "[דגבא78وه١٢]"
    work = WorkTree(tmp_path / "work")
    before = code.replace("גד", "זח") + "\n"
    work.commit("Start", {"a.py": before, "plain": before, "ק/ר": "moved\n"})
    (work.path / "ק/ר").unlink()
    readme = f"`{code}`\n\n```python\n{code}\n```\n"
    files = {"a.py": f"{code}\n", "plain": f"{code}\n", "README.md": readme, "ש/ת": "moved\n"}
    work.commit("Change", files)
    work.git("commit", "--all", "--amend", "--no-edit", "--author", "ק <7@example.com>")
    work.git("push", cluster.url("n1", "team/scripts"), "main")

    for place, selector, expected in [
        ("commit/main", ".added td:last-child:has(mark)", drawn),
        ("commit/main", ".file-diff h3:has(.muted)", "קר→שת"),
        ("commit/main", ".commit-facts dd:has-text('7@')", "ק<7"),
        ("blob/main/a.py", "#L1", drawn),
        ("blame/main/plain", "#L1", drawn),
        (f"search?q={quote('ב ג')}", ".matches td:last-child", drawn),
        ("tree/main", ".document code", drawn),
    ]:
        visitor = visit(f"/team/scripts.git/{place}")
        elements = visitor.tab.locator(selector).all()
        assert elements, place
        for element in elements:
            edges = element.evaluate(LEFT_EDGES, expected)
            assert edges == sorted(edges), (place, element.inner_html())


def test_readme_shows_images_from_its_own_repository(visit):
    picture = visit(f"/{HOSTILE}").tab.get_by_alt_text("own picture")
    picture.scroll_into_view_if_needed()
    assert picture.evaluate("image => image.decode().then(() => image.naturalWidth)") == 40


def test_readme_shows_the_dark_or_light_image_that_matches_the_color_scheme(visit):
    visitor = visit(f"/{HOSTILE}")
    for theme, shown in (("dark", "by night"), ("light", "by day")):
        visitor.tab.emulate_media(color_scheme=theme)
        assert visitor.tab.locator("img[alt^='by ']:visible").get_attribute("alt") == shown
    visitor.inspect()


@pytest.mark.parametrize("name", ["page.html", "picture.svg"])
def test_raw_file_runs_no_script_and_loads_no_resource(visit, name):
    visitor = visit(f"/{HOSTILE}.git/raw/main/{name}")
    assert visitor.tab.url.endswith(name)
    visitor.tab.goto("about:blank")
    # A raw file cannot be cleaned, so Chromium reports what the policy has blocked.
    visitor.faults[:] = [fault for fault in visitor.faults if "a dialog" in fault]


def test_pages_of_an_empty_repository_render(visit):
    visitor = visit(f"/{EMPTY}")
    assert "git push" in visitor.text()
    visitor.inspect()
    for place in ("commits", "branches", "tags", "search?q=a", "ref-log", "lfs"):
        assert visitor.tab.goto(f"{visitor.base_url}/{EMPTY}.git/{place}").status == 200, place
    visitor.inspect()


def test_anonymous_user_sees_no_private_repository_and_a_wrong_token_is_refused(visit):
    visitor = visit("/", outsider=True)
    assert HOSTILE not in visitor.text()
    visitor.inspect()
    visitor.follow("Sign in")
    visitor.sign_in("wrong")
    assert kind_of(visitor.tab.url) == "sign-in"
    visitor.inspect()


def test_the_keyboard_alone_signs_in_and_opens_a_file_without_scripts(visit, cluster):
    tab = visit(f"/{HOSTILE}.git", outsider=True, scripts=False).tab

    def enter(selector, text=""):
        for _ in range(100):
            if tab.locator(f"{selector}:focus").count():
                break
            tab.keyboard.press("Tab")
        assert tab.locator(f"{selector}:focus-visible").is_visible()
        tab.keyboard.insert_text(text)
        with tab.expect_navigation():
            tab.keyboard.press("Enter")

    enter("input[name=token]", cluster.token)
    enter("a[href$='/page.html']")
    assert "<script>alert(4)</script>" in tab.locator("main").inner_text()


def words_of_health(cluster, node):
    """The lines of `cluster health`, without their labels."""
    lines = cluster.cli("cluster", "health", node=node, check=False).stdout.splitlines()
    assert lines
    return [line.removesuffix(f" (as {node} sees it)").partition(": ")[2] for line in lines]


def wait_for(visitor, *texts):
    def shows():
        visitor.tab.reload()
        return all(text in visitor.text() for text in texts)

    eventually(shows, what=f"the page shows {texts}")


def test_the_cluster_page_shows_the_backup_and_a_push_that_runs_on_another_node(visit, cluster):
    visitor = visit(PAUSED)
    other = http.client.HTTPConnection(urlsplit(cluster.nodes["n2"].http).netloc)
    with contextlib.closing(other):
        headers = {
            "Authorization": f"Bearer {cluster.token}",
            "Content-Type": "application/x-git-receive-pack-request",
            "Content-Length": "1000",
        }
        other.request("POST", f"/{HOSTILE}.git/git-receive-pack", b"00", headers)  # never ends
        wait_for(visitor, f"push {HOSTILE} admin n2", "Restorable from")
    visitor.inspect()


def test_cluster_page_refreshes_itself_and_shows_the_new_leader(visit, cluster):
    leader = cluster.leader(1)
    survivor = cluster.follower(1)
    visitor = visit("/-/cluster", node=survivor, outsider=True, scripts=False)
    visitor.sign_in(cluster.token)
    won = visitor.tab.get_by_role("listitem").filter(has_text="won group 1")
    won.filter(has_text=leader).first.wait_for()
    cluster.kill(leader)
    won.filter(has_text=cluster.leader(1, survivor)).first.wait_for()
    visitor.tab.get_by_role("heading", name="degraded").wait_for()
    won.filter(has_text=leader).first.wait_for()  # the others remember the dead node's election


def test_without_a_majority_the_cluster_page_shows_the_output_of_cluster_health(visit, cluster):
    survivor, *others = [name for name, node in cluster.nodes.items() if node.alive()]
    for name in others:
        cluster.kill(name)
    visitor = visit(PAUSED, node=survivor, outsider=True)
    visitor.sign_in(cluster.token)
    wait_for(visitor, "no majority (3 voters, 1 reachable", "are not shown")
    eventually(
        lambda: visitor.tab.reload()
        and all(line in visitor.text() for line in words_of_health(cluster, survivor)),
        what="the same words",
    )  # fmt: skip
    assert "quorepo cluster recover --force --config FILE" in (
        visitor.tab.locator("code").all_inner_texts()
    )
    visitor.inspect()

    core = cluster.child_pid(survivor, "core")
    os.kill(core, signal.SIGSTOP)
    try:
        wait_for(visitor, "core is not running", "role unknown")
        visitor.inspect()
    finally:
        os.kill(core, signal.SIGCONT)
