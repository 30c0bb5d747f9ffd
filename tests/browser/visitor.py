"""A visitor with Debian's Chromium, who notes all that is wrong with each page.

`tests/browser/install.sh` gets Chromium and axe-core.
"""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import (
    Browser,
    BrowserType,
    ConsoleMessage,
    Dialog,
    Request,
    sync_playwright,
)
from support.waiting import PATIENCE_S

_AXE = Path(__file__).parents[2] / "build/browser/axe.min.js"
_DESK, _PHONE = (1280, 800), (360, 740)
# Playwright turns off background traffic. No name resolves, so all stays on loopback.
_FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
# The theme and the width change only what these rules look at.
_RULES_OF_COLOURS = ["color-contrast", "link-in-text-block"]
_RULES_OF_WIDTH = ["scrollable-region-focusable", "link-name", "button-name", "empty-table-header"]
_RUN_AXE = """async runOnly => {
    const options = {preload: false, resultTypes: ["violations"], ...(runOnly && {runOnly})};
    const {violations} = await axe.run(options);
    return violations.map(({id, nodes: [first]}) => `${id}: ${first.html} ${first.failureSummary}`);
}"""
_OVERHANG = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
# Where the element draws the first occurrence of each of these characters.
LEFT_EDGES = """(element, characters) => [...characters].map(character => {
    const texts = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), range = new Range();
    while (!texts.nextNode().data.includes(character));
    range.setStart(texts.currentNode, texts.currentNode.data.indexOf(character));
    range.setEnd(texts.currentNode, range.startOffset + 1);
    return range.getBoundingClientRect().left;
})"""


@contextlib.contextmanager
def running_chromium() -> Iterator[Browser]:
    """Skips the test where Chromium or axe-core is missing."""
    if shutil.which("chromium") is None or not _AXE.exists():
        pytest.skip("Chromium or axe-core is not there: run `make browser`")
    with (
        sync_playwright() as playwright,
        contextlib.closing(launch(playwright.chromium)) as browser,
    ):
        yield browser


def launch(kind: BrowserType, *, keeps_pages: bool = False) -> Browser:
    """Starts Chromium. `keeps_pages` turns on the back/forward cache, which Playwright disables."""
    ignored = ["--disable-back-forward-cache"] if keeps_pages else []
    program = shutil.which("chromium")
    return kind.launch(executable_path=program, args=_FLAGS, ignore_default_args=ignored)


class Visitor:
    """One tab with cookies of its own. `faults` collects what `inspect` and the tab have seen."""

    def __init__(self, browser: Browser, *, scripts: bool = True, any_ca: bool = False) -> None:
        self.base_url = ""
        self.faults: list[str] = []
        self._context = browser.new_context(java_script_enabled=scripts, ignore_https_errors=any_ca)
        self._context.set_default_timeout(PATIENCE_S * 1000)
        self._context.on("request", self._on_request)
        self._context.on("console", self._on_console)
        self._context.on("dialog", self._on_dialog)
        self._context.on("weberror", lambda error: self._note(f"a script failed: {error.error}"))
        self.tab = self._context.new_page()
        self._resize(*_DESK)

    def close(self) -> None:
        self._context.close()

    def open(self, base_url: str, path: str) -> None:
        """From now on a request to another server than `base_url` is a fault."""
        self.base_url = base_url
        self.tab.goto(base_url + path)

    def sign_in(self, token: str) -> None:
        """Fills in the form that the tab shows."""
        self.tab.locator("input[name=token]").fill(token)
        with self.tab.expect_navigation():
            self.tab.locator("main button").click()

    def follow(self, name: str) -> None:
        """Clicks the first link with this text."""
        with self.tab.expect_navigation():
            self.tab.get_by_role("link", name=name).first.click()

    def text(self) -> str:
        return " ".join(self.tab.locator("main").inner_text().split())

    def inspect(self) -> None:
        """Checks the page in both themes, and at a phone's width."""
        self.tab.evaluate(_AXE.read_text() + ";0")  # the page's policy does not bind the debugger
        self._run_axe("light", None)
        self.tab.emulate_media(color_scheme="dark")
        self._run_axe("dark", _RULES_OF_COLOURS)
        self._check_width("at a desk")
        self._resize(*_PHONE)
        self._run_axe("on a phone", _RULES_OF_WIDTH)
        self._check_width("on a phone")
        self.tab.emulate_media(color_scheme="light")
        self._resize(*_DESK)

    def _run_axe(self, where: str, rules: list[str] | None) -> None:
        for violation in self.tab.evaluate(_RUN_AXE, rules):
            self._note(f"{where}: {violation}")

    def _check_width(self, where: str) -> None:
        if overhang := self.tab.evaluate(_OVERHANG):
            self._note(f"{where}: the page scrolls sideways by {overhang} pixels")

    def _resize(self, width: int, height: int) -> None:
        self.tab.set_viewport_size({"width": width, "height": height})

    def _on_request(self, request: Request) -> None:
        if not request.url.startswith((f"{self.base_url}/", "data:")):
            self._note(f"a request to {request.url}")

    def _on_console(self, message: ConsoleMessage) -> None:
        """Chromium also reports the status of an error page itself; the tests check that one."""
        is_own_status = message.text.startswith("Failed to load resource") and (
            message.location["url"] == self.tab.url
        )
        if message.type in ("error", "warning") and not is_own_status:
            self._note(f"console: {message.text} ({message.location['url']})")

    def _on_dialog(self, dialog: Dialog) -> None:
        self._note(f"a dialog: {dialog.message}")
        dialog.dismiss()

    def _note(self, fault: str) -> None:
        self.faults.append(f"{self.tab.url.removeprefix(self.base_url)}: {fault}")
