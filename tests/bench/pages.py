"""The web pages of a real repository next to Gitea's: front page, file, history, commit, blame.

PYTHONPATH=tests .venv/bin/python -m bench.pages [--data DIR] [--samples 5] [--repeats 5] PATH
"""

from __future__ import annotations

import argparse
import collections
import dataclasses
import html
import itertools
import re
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, urljoin

from support.demo import Demo, free_base_port
from support.git import WorkTree, git
from support.gitea import Gitea
from support.waiting import eventually

_PATIENCE_S = 3600.0
_STORAGE = 1
_REQUESTS_MAX = 50  # for one page
_FILE_BYTES_MAX = 100_000  # both show such a file whole
_FILES_OF_COMMIT_MAX = 10
_COMMITS_LISTED_MIN = 30
_COMMIT_LINK = re.compile(r'href="[^"]*/commit/([0-9a-f]{40,64})"')
# Gitea gives up on last commits after a second, and the browser then asks for them.
_SECOND_REQUEST = re.compile(r'hx-post="([^"]*/lastcommit/[^"]*)"')
_ITS_TOKEN = re.compile(r'"x-csrf-token": "([^"]*)"')
_GOES_ON = ">Continue searching.</a>"  # our link for the same case
_DIRECT = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
)


@dataclasses.dataclass(frozen=True)
class Page:
    """The ends of its two URLs, and what a whole answer holds."""

    kind: str
    ours: str
    theirs: str
    texts: tuple[str, ...] = ()
    commit_links: int = 0

    def is_whole(self, body: str) -> bool:
        has_links = len(_COMMIT_LINK.findall(body)) >= self.commit_links
        return has_links and _GOES_ON not in body and all(text in body for text in self.texts)


def _lines(source: Path, *arguments: str) -> list[str]:
    return git(*arguments, cwd=source, timeout_s=_PATIENCE_S).stdout.splitlines()


def _pages(source: Path, branch: str, samples: int) -> Iterator[Page]:
    """The files are those that the last 500 commits changed most often."""
    yield Page("front page", "", "", commit_links=len(_lines(source, "ls-tree", "HEAD")))
    listed = len(_lines(source, "rev-list", f"--max-count={_COMMITS_LISTED_MIN}", "HEAD"))
    yield Page("history", f"/commits/{branch}", f"/commits/branch/{branch}", commit_links=listed)
    sizes = {
        row.split("\t")[1]: int(row.split()[3])
        for row in _lines(source, "ls-tree", "-r", "--long", "HEAD")
        if row.startswith("100")
    }
    changes = collections.Counter(_lines(source, "log", "-500", "--format=", "--name-only"))
    files = [
        name
        for name, _ in changes.most_common()
        if 0 < sizes.get(name, 0) <= _FILE_BYTES_MAX and not name.endswith(".md")
    ]
    for name in files[:samples]:
        lines = git("cat-file", "blob", f"HEAD:{name}", cwd=source).stdout.count("\n")
        place, last = f"{branch}/{quote(name)}", (f'id="L{lines}"',)
        yield Page("file", f"/blob/{place}", f"/src/branch/{place}", last)
        yield Page(
            "history of a file", f"/commits/{place}", f"/commits/branch/{place}", commit_links=1
        )
        yield Page("blame", f"/blame/{place}", f"/blame/branch/{place}", last, commit_links=1)
    commits = _lines(source, "rev-list", "--no-merges", "--max-count=200", "HEAD")
    changed = ((one, _lines(source, "show", "--format=", "--name-only", one)) for one in commits)
    small = ((one, names) for one, names in changed if len(names) <= _FILES_OF_COMMIT_MAX)
    for commit, names in itertools.islice(small, samples):
        place = f"/commit/{commit}"
        yield Page("commit", place, place, tuple(map(html.escape, names)))


def _load(url: str, page: Page) -> float:
    """Seconds until the page is whole."""
    began = time.monotonic()
    for _ in range(_REQUESTS_MAX):
        with _DIRECT.open(url, timeout=_PATIENCE_S) as answer:
            body = answer.read().decode()
        if _GOES_ON not in body:
            break
    if second := _SECOND_REQUEST.search(body):
        headers = {"X-Csrf-Token": _ITS_TOKEN.findall(body)[0]}
        rest = urllib.request.Request(urljoin(url, html.unescape(second[1])), b"", headers)
        with _DIRECT.open(rest, timeout=_PATIENCE_S) as answer:
            body = answer.read().decode()
    seconds = time.monotonic() - began
    assert page.is_whole(body), f"{url} is not whole: {page}"
    return seconds


def _fill(demo: Demo, gitea: Gitea, source: Path, name: str) -> str:
    """Gives both the branch of HEAD and the tags, unless they have them. Returns the branch."""
    [branch] = _lines(source, "symbolic-ref", "--short", "HEAD")
    for url in (demo.url(demo.leader(_STORAGE), name), gitea.url(name)):
        _lines(source, "push", "--quiet", "--tags", url, branch)
    demo.cli("access", "grant", "@anyone", "read", name)
    if not (gitea.folder(name) / "objects/info/commit-graph").exists():  # as after its gc
        _lines(gitea.folder(name), "commit-graph", "write", "--reachable")

    def is_derived(node: str) -> bool:
        [own] = [one for one in demo.status(node)["nodes"] if one["name"] == node]
        return not own["serving"]["packs_to_derive"]

    eventually(lambda: all(map(is_derived, demo.nodes)), timeout_s=_PATIENCE_S, what="the tables")
    return branch


def _measure(
    demo: Demo, gitea: Gitea, source: Path, name: str, samples: int, repeats: int
) -> dict[tuple[str, str], list[tuple[float, float]]]:
    """Our seconds and Gitea's, by the kind of page and of request. The two take turns."""
    branch = _fill(demo, gitea, source, name)
    ours, theirs = f"{demo.nodes[demo.follower(_STORAGE)].http}/{name}.git", gitea.page(name)
    times = collections.defaultdict(list)
    for page in list(_pages(source, branch, samples)):
        for request in ("first", *["repeated"] * repeats):
            pair = _load(ours + page.ours, page), _load(theirs + page.theirs, page)
            times[page.kind, request].append(pair)
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path, help="of a repository")
    parser.add_argument("--data", type=Path, help="keeps both servers' data for the next run")
    parser.add_argument("--samples", type=int, default=5, help="files, and commits")
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    source = options.path.resolve()
    with tempfile.TemporaryDirectory() as temporary:
        data = (options.data or Path(temporary)).resolve()
        data.mkdir(parents=True, exist_ok=True)
        small = WorkTree(Path(temporary, "small"))
        small.commit("starts workers and compiles templates", {"a.c": "a;\n", "README.md": "a\n"})
        port = data / "base-port"  # a demo keeps its ports
        if not port.exists():
            port.write_text(str(free_base_port(3)))
        nodes = Demo(data / "demo", base_port=int(port.read_text()))
        with nodes as demo, Gitea(data / "gitea") as gitea:
            _measure(demo, gitea, small.path, f"warm-{small.head()}", 1, 2)
            name = source.name.removesuffix(".git")
            times = _measure(demo, gitea, source, name, options.samples, options.repeats)
    print("| page | request | ms | Gitea, ms | ratio |\n|---|---|---|---|---|")
    for (kind, request), pairs in times.items():
        our_ms, their_ms = (1000 * statistics.median(side) for side in zip(*pairs, strict=True))
        ratio = our_ms / their_ms
        print(f"| {kind} | {request} | {our_ms:.0f} | {their_ms:.0f} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
