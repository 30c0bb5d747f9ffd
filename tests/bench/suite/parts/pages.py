"""The web pages, beside Gitea's. No page is asked for twice, except the lists of refs."""

import os
import re
import shutil
import urllib.parse

from bench.raw_fetch import WrongAnswer
from bench.suite.browser import Browser
from bench.suite.costs import Side
from bench.suite.peers import running_gitea

_TRIES_MAX = 50


def run(site, recorder):
    with running_gitea(site.workspace, site.tls) as (gitea, process):
        _adopt(site.git, gitea)
        process.settle()
        ours = Browser(site.node.origin, site.tls.certificate, f"Bearer {site.node.token}")
        theirs = Browser(gitea.origin, site.tls.certificate, f"token {gitea.token}")
        ours.request("/app.git/tree/main")
        theirs.request("/bench/app")

        def row(name, inputs, our_path, their_path):
            recorder.compare(
                f"page: {name}",
                [urllib.parse.quote(one, safe="/~^") for one in inputs],
                site.node.side(lambda one: _our_page(ours, our_path.format(one))),
                Side(
                    "Gitea", lambda one: _their_page(theirs, their_path.format(one)), process.busy_s
                ),
                bytes.__eq__ if name == "raw file" else lambda *pages: all(pages),
            )

        for page in _pages(site.samples):
            row(*page)


def _pages(samples):
    """Returns the name, the inputs, our path and Gitea's path of each row."""
    tip, unused = samples.line[2], ["", "", ""]
    ranges = [f"{base}^...{head}" for base, head in samples.ten_commits]
    return (
        ("front page", samples.line[3:9], "/tree/{}", "/src/commit/{}"),
        ("folder", samples.folders, f"/tree/{tip}/{{}}", f"/src/commit/{tip}/{{}}"),
        ("file", samples.files, "/blob/main/{}", "/src/branch/main/{}"),
        ("busy file", samples.busy_files, "/blob/main/{}", "/src/branch/main/{}"),
        ("raw file", samples.files, "/raw/main/{}", "/raw/branch/main/{}"),
        ("blame", samples.busy_files, f"/blame/{tip}/{{}}", f"/blame/commit/{tip}/{{}}"),
        ("history", samples.old_commits[:7], "/commits/{}", "/commits/commit/{}"),
        ("history of a file", samples.files, "/commits/main~1/{}", "/commits/branch/main/{}"),
        ("commit", samples.commits[::2], "/commit/{}", "/commit/{}"),
        ("compare 10 commits", ranges, "/compare/{}", "/compare/{}"),
        ("patch of a commit", samples.commits[1::2], "/commit/{}.patch", "/commit/{}.patch"),
        ("branches", unused, "/branches", "/branches"),
        ("tags", unused, "/tags", "/tags"),
        ("search", samples.rare_words[:4], "/search?q={}", "/search?q={}"),
    )


def _adopt(git, gitea):
    """Gives Gitea git's repository, with its bitmaps and its commit-graph."""

    def link_or_copy(source, target):
        return (os.link if "/objects/" in source else shutil.copy)(source, target)

    shutil.copytree(git.folder, gitea.folder("app"), copy_function=link_or_copy)
    gitea.api("POST", "admin/unadopted/bench/app")
    gitea.api("PATCH", "repos/bench/app", private=False, default_branch="main")


def _our_page(browser, path):
    """Returns a whole page. A node stops looking for last commits after a while, and continues
    when it is asked again."""
    for _ in range(_TRIES_MAX):
        page = browser.request(f"/app.git{path}")
        if b">Continue searching.</a>" not in page:
            return page
    raise WrongAnswer(f"{path} stays incomplete")


def _their_page(browser, path):
    """Returns a whole page. Gitea's asks for the last commits that it did not find in time."""
    page = browser.request(f"/bench/app{path}")
    if rest := re.search(rb'hx-post="([^"]*/lastcommit/[^"]*)"', page):
        browser.headers["X-Csrf-Token"] = re.search(rb'"x-csrf-token": "([^"]*)"', page)[1].decode()
        page += browser.request(rest[1].decode(), "POST")
    return page
