"""Follows the links of every kind of page, and compares what each page shows with git."""

import collections
import functools
import html
import random
import re
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urljoin, urlsplit

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.pages import Browser

ROOT = "/team/linked.git/"
REFS = ("main", "topic/one", "v1", "release/v2")
KINDS = {
    *("tree", "blob", "blame", "commits", "commit", "compare"),
    *("branches", "tags", "search", "lfs", "ref-log"),
}
ALIKE_MAX = 2  # links that are followed, of those that differ only in ids, paths and numbers


def generate(work: WorkTree) -> None:
    """Makes commits that replace, add and remove lines, with a rename, a merge and two tags."""
    chance = random.Random(1)
    texts = {
        name: [f"{name} <{number}>" for number in range(40)]
        for name in ("top.txt", "src/old name.txt", "src/deep/50%#.txt")
    }

    def edit(*names: str) -> None:
        for lines in map(texts.get, names):
            for _ in range(3):
                start = chance.randrange(len(lines) + 1)
                added = [f"needle {chance.random()}" for _ in range(chance.randrange(4))]
                lines[start : start + chance.randrange(3)] = added
        work.commit("Edit", {name: "\n".join(texts[name]) + "\n" for name in names})

    for _ in range(3):
        edit(*texts)
    work.git("tag", "--annotate", "--message=One", "v1")
    work.git("switch", "--create", "topic/one")
    edit("top.txt")
    work.git("switch", "main")
    work.git("mv", "src/old name.txt", "src/new.txt")
    texts["src/new.txt"] = texts.pop("src/old name.txt")
    edit("src/new.txt")
    work.git("merge", "--no-edit", "topic/one")
    work.git("tag", "release/v2")
    edit(*texts)
    work.git("switch", "topic/one")
    work.commit("Aside", {"src/aside.txt": "needle\n"})


class Place(NamedTuple):
    """What a URL claims to show."""

    kind: str
    revision: str
    path: str
    query: dict[str, str]

    @classmethod
    def of(cls, url: str) -> Place:
        parts = urlsplit(url)
        kind, _, rest = unquote(parts.path.removeprefix(ROOT)).partition("/")
        query = dict(parse_qsl(parts.query))
        named = (ref for ref in REFS if f"{rest}/".startswith(f"{ref}/"))
        revision = next(named, rest.partition("/")[0])
        path = rest[len(revision) + 1 :]
        revision = (revision or query.get("rev", "HEAD")).replace("HEAD", "main")
        return cls(kind or "tree", revision, path, query)

    @property
    def marked(self) -> list[int]:
        ends = [int(end) for end in self.query.get("lines", "").split("-") if end.strip("0")]
        return list(range(ends[0], ends[-1] + 1)) if ends else []


def plain(markup: str) -> str:
    return html.unescape(re.sub("<[^>]*>", "", markup))


def links_in(markup: str, pattern: str = "") -> list[str]:
    """The links whose attributes before `href` match the pattern."""
    return [html.unescape(url) for url in re.findall(f'<a {pattern}[^>]*?href="([^"]*)"', markup)]


class Reader:
    """Opens pages, and checks each against the work tree's repository."""

    def __init__(self, browser: Browser, work: WorkTree) -> None:
        self.get = functools.cache(browser.get)
        self.git = functools.cache(lambda *words: work.git(*words).stdout.splitlines())
        self.checked = collections.Counter()

    def open(self, url: str) -> tuple[str, str]:
        """Returns the URL after all redirects, and the page."""
        while (shown := self.get(url.partition("#")[0])).status == 303:
            url = shown.headers["Location"]
        assert shown.status == 200, url
        return url, shown.text

    def commit_of(self, place: Place) -> str:
        return self.git("rev-parse", f"{place.revision}^{{commit}}")[0]

    def lines_of(self, place: Place) -> list[str]:
        return self.git("show", f"{place.revision}:{place.path}")

    def check(self, url: str, page: str) -> None:
        place = Place.of(url)
        self.checked[place.kind] += 1
        if check := getattr(self, f"check_{place.kind}", None):
            check(place, page)
        if place.kind not in ("commit", "compare"):
            tabs = links_in(re.search('(?s)<nav class="tabs".*?</nav>', page)[0])
            assert {Place.of(tab).revision for tab in tabs} == {place.revision}
        for choice in links_in(page, 'class="choice"'):
            assert Place.of(choice)[::2] == (place.kind, place.path)
        if place.marked and (fragment := urlsplit(url).fragment):
            assert int(fragment.removeprefix("L")) in place.marked

    def check_tree(self, place: Place, page: str) -> None:
        names = re.findall(r"<tr><td><svg.*?</svg>(.*?)</td>", page)
        expected = self.git("ls-tree", "--name-only", f"{place.revision}:{place.path}")
        assert sorted(map(plain, names)) == sorted(expected)

    def check_blob(self, place: Place, page: str) -> None:
        rows = re.findall(r'<div id="L(\d+)"( class="marked")?><a .*?</a>(.*)\n', page)
        shown = [(int(number), plain(text)) for number, _, text in rows]
        assert shown == list(enumerate(self.lines_of(place), 1))
        assert [int(number) for number, is_marked, _ in rows if is_marked] == place.marked

        permalink = Place.of(html.unescape(re.search('href="([^"]*)".*Permalink', page)[1]))
        assert permalink[:3] == (place.kind, self.commit_of(place), place.path)
        views = links_in(re.search('(?s)<nav class="views".*?</nav>', page)[0])
        assert [one.marked for one in (permalink, *map(Place.of, views))] == [place.marked] * 3

    def check_blame(self, place: Place, page: str) -> None:
        self.check_blob(place, page)
        by_git = "\n".join(self.git("blame", "--line-porcelain", place.revision, "--", place.path))
        origins = re.findall(
            r"(?ms)^(\w{40}) (\d+) .*?^(?:previous (\w+) ([^\n]*)\n)?filename ([^\n]*)", by_git
        )
        for hunk in page.split('<div class="numbered">')[1:]:
            numbers = [int(number) for number in re.findall(r'id="L(\d+)"', hunk)]
            assert {origins[number - 1][0] for number in numbers} == {
                re.search(r"/commit/(\w+)", hunk)[1]
            }
            commit, line, parent, old_path, path = origins[numbers[0] - 1]
            before = links_in(hunk, 'class="before"')
            assert len(before) == bool(parent)
            if before:
                self.check_before(before[0], f"{parent}:{old_path}", f"{commit}:{path}", int(line))

    def check_before(self, link: str, old: str, new: str, line: int) -> None:
        """The link marks the old side of the hunk that wrote the line."""
        diff = "\n".join(self.git("diff", "--unified=0", old, new))
        headers = re.findall(r"(?m)^@@ -(\d+),?(\d*) \+(\d+),?(\d*)", diff)
        hunks = [[int(number or 1) for number in header] for header in headers]
        [(start, count)] = [hunk[:2] for hunk in hunks if 0 <= line - hunk[2] < hunk[3]]

        there = Place.of(self.get(link).headers["Location"])
        assert f"{there.revision}:{there.path}" == old
        assert there.marked == (list(range(start, start + count)) or [max(1, start)])
        assert ("added" in there.query) == (count == 0)
        self.checked["replaced" if count else "added"] += 1

    def check_commits(self, place: Place, page: str) -> None:
        shown = [link.rpartition("/")[2] for link in links_in(page, 'class="subject"')]
        is_file = place.path.endswith(".txt")
        paths = ["--follow"] * is_file + ["--", place.path or "."]
        log = self.git("log", "--format=%H", "--name-only", place.revision, *paths)
        log = [line for line in log if line]
        if place.path:
            assert sorted(shown) == sorted(line for line in log if re.fullmatch(r"\w{40}", line))
        else:
            assert sorted(shown) == sorted(self.git("rev-list", place.revision))
        for commit, link in zip(shown, links_in(page, 'class="browse-link'), strict=True):
            path = log[log.index(commit) + 1] if is_file else place.path
            assert Place.of(link)[1:3] == (commit, path)

    def check_commit(self, place: Place, page: str) -> None:
        assert f'<span class="mono">{self.commit_of(place)}</span>' in page

    def check_search(self, place: Place, page: str) -> None:
        if "q" not in place.query or place.query.get("in") == "names":
            return
        hits = [Place.of(link) for link in links_in(page) if "#L" in link]
        found = [f"{hit.revision}:{hit.path}:{hit.marked[0]}" for hit in hits]
        by_git = self.git("grep", "--line-number", place.query["q"], place.revision)
        assert found == [line.rpartition(":")[0] for line in by_git]

    def check_branches(self, place: Place, page: str) -> None:
        wanted = place.query.get("view", "tree"), place.query.get("path", "")
        assert {Place.of(link)[::2] for link in links_in(page, 'class="subject"')} == {wanted}

    check_tags = check_branches


@pytest.fixture
def reader(api, work):
    generate(work)
    work.git("push", api.under_test.url("team/linked"), "refs/*:refs/*")
    return Reader(Browser(api.under_test.address).sign_in(TOKEN), work)


def test_every_link_shows_the_revision_file_and_lines_that_it_claims(reader):
    starts = ["", "search?q=needle", "search?q=needle&rev=v1", "commits/main/src/new.txt"]
    starts += [f"blame/main/{path}" for path in ("top.txt", "src/new.txt?lines=3-9")]
    waiting = collections.deque(ROOT + start for start in starts)
    seen, alike, chance = set(waiting), collections.Counter(), random.Random(1)
    while waiting:
        url, page = reader.open(waiting.popleft())
        try:
            reader.check(url, page)
        except AssertionError as error:
            error.add_note(f"on the page {url}")
            raise

        links = [urljoin(url, link) for link in links_in(page) if not link.startswith("#")]
        for link in chance.sample(links, len(links)):
            place = Place.of(link)
            is_page = link.startswith(ROOT) and not link.endswith((".patch", ".diff"))
            shape = place.kind, place.revision in REFS, bool(place.path), *sorted(place.query)
            if is_page and place.kind in KINDS and link not in seen and alike[shape] < ALIKE_MAX:
                seen.add(link)
                alike[shape] += 1
                waiting.append(link)

    assert set(reader.checked) == {*KINDS, "replaced", "added"}
