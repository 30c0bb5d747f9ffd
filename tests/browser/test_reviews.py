"""A review in a real browser: its pages, pictures and right-to-left prose, and its dead ends."""

import contextlib
import struct
import zlib

from support.git import WorkTree
from support.lfs_http import lfs_at
from support.lfs_pointers import pointer

from browser.hostile import HOSTILE
from browser.visitor import LEFT_EDGES, Visitor, launch


def png(width: int, height: int) -> bytes:
    def chunk(kind: bytes, content: bytes) -> bytes:
        checksum = zlib.crc32(kind + content)
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", checksum)

    header = struct.pack(">IIBBBBB", width, height, 8, 0, 0, 0, 0)
    pixels = zlib.compress((b"\0" + b"\x80" * width) * height)
    return (
        b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", pixels) + chunk(b"IEND", b"")
    )


def test_compare_page_shows_conflicts_pictures_and_every_file_despite_a_concurrent_push(
    visit, cluster, tmp_path
):
    work, url = WorkTree(tmp_path / "work"), cluster.url("n1", "team/review")
    small, wide = png(30, 20), png(2000, 200)
    cluster.cli("repo", "create", "team/review")
    for picture in (small, wide):
        lfs_at(cluster, "n1", "team/review").upload(picture)
    work.commit("Start", {"a.png": small, "b.png": pointer(small), "both": "start\n"})
    work.git("branch", "fix")
    work.commit("Main", {"both": "main\n"})
    work.git("checkout", "fix")
    files = {f"many/{number:03}": "" for number in range(100)}
    work.commit("Fix", {"a.png": wide, "b.png": pointer(wide), "both": "fix\n", **files})
    work.git("push", url, "main", "fix")

    visitor = visit("/team/review.git/compare/main...fxi")
    tab = visitor.tab
    visitor.inspect()
    tab.get_by_label("Head").fill("fix")
    with tab.expect_navigation():
        tab.keyboard.press("Enter")

    assert "both changed on both sides" in visitor.text()
    widths = []
    for picture in tab.locator(".pictures img").all():
        picture.scroll_into_view_if_needed()
        widths.append(picture.evaluate("image => image.decode().then(() => image.naturalWidth)"))
    assert widths == [30, 2000, 30, 2000]
    visitor.inspect()

    work.git("rm", "many/000", "many/001")
    work.git("commit", "-m", "Drop two files")
    work.git("push", url, "fix")
    visitor.follow("Next files")
    assert tab.locator(".file-diff h3").all_inner_texts() == ["many/097", "many/098", "many/099"]
    assert "fix now points" in visitor.text()
    visitor.inspect()


def test_prose_runs_from_right_to_left_and_the_code_around_it_does_not(visit, cluster, tmp_path):
    # Each line, and some of its characters from left to right.
    lines = {
        "המחיר הוא 200 שקלים עבור 5 ימים.": ".5עש20אח",
        "السعر 300 ريال، لمدة 7 أيام.": ".أ7د،30س",
        "הריצו את `git gc` כל 9 ימים.": ".9כgtcאר",
        'f(1, "חכו 30 שניות, ואז 9 דקות", 2)': "f1ד9ש30ח2)",
        "`g(א, 6, 8, ב)`  # עמוד 3": "gא68ב#3ע",
        "מחיר 500 ₪ או 17$ בלבד": "ד17א₪5מ",
    }
    work, text = WorkTree(tmp_path / "work"), "".join(f"{line}\n" for line in lines)
    work.commit("Start", dict.fromkeys(("a.md", "a.txt"), text.replace("00", "50")))
    work.commit("Change", dict.fromkeys(("a.md", "a.txt"), text))
    work.git("push", cluster.url("n1", "team/prose"), "main")

    for place, selectors in [
        ("commit/main", ["#f0-R{} td:last-child", "#f1-R{} td:last-child"]),
        ("blob/main/a.md?plain=1", ["#L{}"]),
    ]:
        tab = visit(f"/team/prose.git/{place}").tab
        for selector in selectors:
            for number, drawn in enumerate(lines.values(), 1):
                element = tab.locator(selector.format(number))
                edges = element.evaluate(LEFT_EDGES, drawn)
                assert edges == sorted(edges), (place, element.inner_html())


def test_documents_and_messages_order_a_right_to_left_sentence_with_latin_words(
    visit, cluster, tmp_path
):
    sentence, drawn = "ראשית התקינו Python ואחר כך הריצו make בתיקייה.", ".בmaחPyש"
    message = f"{sentence}\n\n{sentence} <i>"
    readme = "".join(f"{start}{sentence}\n\n" for start in ("# ", "", "- "))
    readme += f'<div dir="rtl">\n\nZ {sentence}\n\n</div>\n'
    work = WorkTree(tmp_path / "work")
    work.commit(message, {"README.md": readme, "plain/README.txt": f"Title\n{sentence} <i>\n"})
    work.git("tag", "--message", message, "v1")
    work.git("push", cluster.url("n1", "team/sentences"), "main", "v1")

    for place, selectors in {
        "tree/main": [".document > :is(h1, p)", ".document li", ".latest .grow", "td.wide-only"],
        "tree/main/plain": [".plain-document"],
        "blame/main/README.md": [".blamed > a"],
        "commits": [".subject"],
        "commit/main": [".page-title", ".message"],
        "tags": [".tag-message b", ".tag-message pre > :not(b)", ".ref-rows .clip > :last-child"],
    }.items():
        tab = visit(f"/team/sentences.git/{place}").tab
        assert not tab.locator("main i").count()
        for selector in selectors:
            elements = tab.locator(selector).all()
            assert elements, (place, selector)
            for element in elements:
                edges = element.evaluate(LEFT_EDGES, drawn)
                assert edges == sorted(edges), (place, element.inner_html())

    authors_direction = visit("/team/sentences.git/").tab.locator(".document [dir] p")
    edges = authors_direction.evaluate(LEFT_EDGES, f"{drawn}Z")
    assert edges == sorted(edges)


def test_error_page_links_to_the_ref_log_whose_commit_links_work(visit):
    visitor = visit(f"/{HOSTILE}.git/commit/{'1' * 40}")
    visitor.inspect()
    visitor.follow("Ref log")
    visitor.inspect()
    with visitor.tab.expect_navigation() as navigation:
        visitor.tab.locator("a.commit-id").first.click()
    assert navigation.value.status == 200


def test_after_sign_out_back_shows_nothing_private_and_the_old_cookie_is_refused(chromium, cluster):
    with (
        contextlib.closing(launch(chromium.browser_type, keeps_pages=True)) as browser,
        contextlib.closing(Visitor(browser)) as visitor,
    ):
        tab = visitor.tab
        visitor.open(cluster.nodes["n1"].http, f"/{HOSTILE}.git/tags")
        visitor.sign_in(cluster.token)
        cookies = tab.context.cookies()
        with tab.expect_navigation():
            tab.get_by_role("button", name="Sign out").click()
        tab.go_back(wait_until="commit")
        assert "Sign in" in tab.evaluate("document.title")

        assert not tab.context.cookies()
        tab.context.add_cookies(cookies)
        tab.goto(visitor.base_url)
        assert "Your session has ended" in visitor.text()
        visitor.inspect()
        with tab.expect_navigation():
            tab.get_by_role("button", name="stay signed out").click()
        assert "has ended" not in visitor.text()
        assert not visitor.faults
