"""A reader marks lines, reads a blame and uses the menus: by mouse, by keyboard and on a phone."""

import contextlib

import pytest
from playwright.sync_api import expect
from support.edge import TOKEN, edge_config, running_edge
from support.git import WorkTree
from support.waiting import PATIENCE_S

from browser.visitor import Visitor

ROOT = "/team/app.git"
PHONE = {"width": 360, "height": 740}
NAMES = [f"a_long_beginning_that_several_files_have_in_common_{end}.txt" for end in "ab"]

expect.set_options(timeout=PATIENCE_S * 1000)


@pytest.fixture(scope="module")
def base_url(chromium, tmp_path_factory):
    """An edge without a cluster, which starts much sooner."""
    folder = tmp_path_factory.mktemp("links")
    work = WorkTree(folder / "work")
    lines = [f"line {number} {'wide ' * 40}\n" for number in range(1, 301)]
    lines[29] = f"{'wide ' * 400}needle\n"
    work.commit("Start", dict.fromkeys(NAMES, "") | {"a.txt": "".join(lines)})
    lines[200::2] = ["changed\n"] * 50
    work.commit("Change", {"a.txt": "".join(["new\n"] * 80 + lines)})
    with running_edge(edge_config(folder / "data")) as server:
        work.git("push", server.url("team/app"), "main")
        yield f"http://{server.address}"


@pytest.fixture
def arrive(chromium, base_url):
    """Opens a page in a new tab, through the sign-in."""
    with contextlib.closing(Visitor(chromium)) as visitor:

        def arrive(place):
            visitor.open(base_url, f"{ROOT}/{place}")
            visitor.sign_in(TOKEN)
            return visitor

        yield arrive
    assert not visitor.faults, "\n".join(visitor.faults)


def expect_marks(tab, first, last):
    """These lines are marked, and the reader sees the first."""
    numbers = [str(number) for number in range(first, last + 1)]
    expect(tab.locator(".marked > a")).to_have_text(numbers)
    expect(tab.locator(f"#L{first} > a")).to_be_in_viewport()


def test_lines_selected_by_mouse_or_keyboard_stay_selected_across_links_and_sign_in(arrive):
    visitor = arrive("blob/main/a.txt#L60")
    tab = visitor.tab
    assert tab.url.endswith("#L60")
    for line in (60, 62):
        with tab.expect_navigation():
            tab.click(f"#L{line} > a")
    expect_marks(tab, 60, 62)
    for name in ("Permalink", "Blame", "Code"):
        with tab.expect_navigation():
            tab.locator(".marks-bar").get_by_role("link", name=name).click()
        expect_marks(tab, 60, 62)
    assert "/main/" not in tab.url

    tab.locator(".views a").last.focus()
    tab.keyboard.press("Tab")
    tab.keyboard.type("250-251\n")
    expect_marks(tab, 250, 251)


def test_linked_blame_line_shows_its_commit_and_links_to_its_previous_version(arrive):
    visitor = arrive("blame/main/a.txt?lines=200#L200")
    tab = visitor.tab
    for size in (tab.viewport_size, PHONE):
        tab.set_viewport_size(size)
        tab.locator("#L200").scroll_into_view_if_needed()
        for part in tab.locator("div:has(> .numbered > #L200) > .blamed > *").all():
            expect(part).to_be_in_viewport(ratio=0.9)
    assert tab.locator(".blame a:not([tabindex])").count() == 1

    tab.goto(f"{visitor.base_url}{ROOT}/blame/main/a.txt?lines=281")
    expect(tab.locator("#L281 > a")).to_be_focused()
    tab.keyboard.press("Tab")
    expect(tab.locator("div:has(> .numbered > #L281) > .blamed > a").first).to_be_focused()
    tab.keyboard.press("Tab")
    tab.keyboard.press("Enter")
    expect_marks(tab, 201, 201)


def test_focus_in_a_blame_never_hides_behind_the_bar_of_marked_lines(arrive):
    tab = arrive("blame/main/a.txt?lines=281-380").tab
    expect(tab.locator("#L281 > a")).to_be_focused()
    for _ in range(60):
        tab.keyboard.press("Tab")
        focus, bar = (tab.locator(one).bounding_box() for one in (":focus", ".marks-bar"))
        assert focus["y"] + focus["height"] <= bar["y"]


def test_search_hit_late_in_a_line_opens_with_its_match_on_the_screen(arrive):
    tab = arrive("search?q=needle").tab
    tab.set_viewport_size(PHONE)
    with tab.expect_navigation():
        tab.locator(".matches tr").click()
    expect(tab.locator(".marked mark")).to_be_in_viewport(ratio=0.9)


def test_on_a_phone_no_field_makes_it_zoom_and_the_history_links_to_the_files(arrive):
    visitor = arrive("search")
    tab = visitor.tab
    tab.set_viewport_size(PHONE)
    for field in tab.locator("input.mono").all():
        expect(field).to_have_css("font-size", "16px")
    visitor.follow("History")
    expect(tab.get_by_role("link", name="Browse the files")).to_have_count(2)


def test_a_menu_closes_when_the_reader_leaves_it(arrive):
    tab = arrive("").tab
    revisions, downloads = tab.locator("#revisions-menu"), tab.locator("#download-menu")
    for leave in (lambda: tab.keyboard.press("Escape"), lambda: tab.mouse.click(5, 400)):
        tab.get_by_role("button", name="Revision").click()
        expect(revisions).to_be_visible()
        leave()
        expect(revisions).to_be_hidden()

    tab.get_by_role("button", name="Revision").press("Enter")
    for link in revisions.get_by_role("link").all():
        tab.keyboard.press("Tab")
        expect(link).to_be_focused()
    tab.keyboard.press("Tab")
    expect(revisions).to_be_hidden()
    tab.keyboard.press("Enter")
    expect(downloads).to_be_visible()


def test_phone_layout_clips_no_name_or_button_and_search_results_are_tappable(arrive):
    visitor = arrive("")
    tab = visitor.tab
    tab.set_viewport_size(PHONE)
    cell = tab.get_by_role("cell", name=NAMES[0])
    assert cell.evaluate("cell => cell.scrollWidth <= cell.clientWidth")

    tab.goto(f"{visitor.base_url}{ROOT}/ref-log")
    tab.evaluate("document.documentElement.style.fontSize = '200%'")
    box = tab.get_by_role("button", name="Filter").bounding_box()
    assert box["x"] + box["width"] <= PHONE["width"]

    tab.goto(f"{visitor.base_url}{ROOT}/search?q=line+150")
    tab.locator(".matches tr").click()
    expect_marks(tab, 230, 230)
    visitor.inspect()
