"""Post-processes rendered Markdown as GitHub does: adds heading anchors, alert boxes, and support
for light and dark themes.

Its output is not safe yet: the sanitiser follows.
"""

import collections
import html
import re
import unicodedata
from html.parser import HTMLParser

from quorepo.storage.markup.links import anchor_name, is_external_image

HEADINGS = ("h1", "h2", "h3", "h4", "h5", "h6")
_OTHER_TAGS = (
    "a abbr b blockquote br caption cite code dd del details div dl dt em figcaption figure hr i "
    "img ins kbd li mark ol p picture pre q rp rt ruby s samp section small source span strike "
    "strong sub summary sup table tbody td tfoot th thead tr tt u ul var wbr"
)
TAGS = {*HEADINGS, *_OTHER_TAGS.split()}
ALERTS = ("note", "tip", "important", "warning", "caution")
THEMES = {"gh-light-mode-only", "gh-dark-mode-only"}

_ALERT = re.compile(rf"(?ai)<blockquote>\n<p>\[!({'|'.join(ALERTS)})\](?:(</p>)|(?:<br />)?\n)")
_TASK = re.compile(r'<li><input type="checkbox" (checked="" )?disabled="" /> (\n<p>)?')
# The sanitiser's time grows with the square of the depth.
_NESTING = (
    *("blockquote", "del", "details", "div", "dl", "em", "figcaption", "figure", "ol", "pre"),
    *("section", "strong", "summary", "table", "ul"),
)
_DEPTH_MAX = 500


def rewritten(parsed: str) -> tuple[str, set[str]]:
    """Adds heading anchors, alert boxes and task lists to the Markdown parser's HTML; returns the
    new HTML and the names of its anchors. Raises ValueError for HTML that is nested too deeply, or
    has a character reference with thousands of digits.
    """
    parsed = _TASK.sub(_task, _ALERT.sub(_alert, parsed))
    rewriter = _Rewriter()
    # To a browser both begin a comment, but some versions of Python fail on the first.
    rewriter.feed(parsed.replace("<![", "<! ["))
    rewriter.close()
    return "".join(rewriter.pieces), rewriter.anchors


def _alert(found: re.Match[str]) -> str:
    title = f'<blockquote class="alert-{found[1].lower()}"><p>{found[1].capitalize()}</p>'
    return title if found[2] else f"{title}<p>"


def _task(found: re.Match[str]) -> str:
    return f'<li class="task">{found[2] or ""}{"☑" if found[1] else "☐"} '


def _slug(words: str) -> str:
    """GitHub's anchor of a heading. Unlike `\\w` it keeps marks, such as the vowels of Hindi."""
    return "".join(
        each
        for each in words.lower().replace(" ", "-")
        if each == "-" or unicodedata.category(each).startswith(("L", "M", "Nd", "Nl", "Pc"))
    )


def _start_tag(tag: str, values: dict[str, str]) -> str:
    written = "".join(f' {name}="{html.escape(value)}"' for name, value in values.items())
    return f"<{tag}{written}>"


class _Rewriter(HTMLParser):
    """Rewrites a rendered document's HTML: adds anchors, alerts and themes.

    It drops unknown tags, because an open `<template>` or `<svg>` would swallow the rest.
    """

    def __init__(self) -> None:
        super().__init__()
        self.pieces: list[str] = []
        self.anchors: set[str] = set()
        self._aliases: list[tuple[int, str]] = []  # the place of a start tag, and one more name
        self._depths: collections.Counter[str] = collections.Counter()
        self._slugs: collections.Counter[str] = collections.Counter()
        self._heading: tuple[int, str, dict[str, str]] | None = None
        self._words: list[str] = []  # of the open heading
        self._is_in_link = False

    def set_cdata_mode(self, *_given: object, **_named: object) -> None:
        """Does nothing: what follows a tag such as `<script/x>` is still the document."""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        if tag in ("audio", "source", "video") and values.get("src") and "srcset" not in values:
            self._link_to_media(values["src"], values)
            self.pieces.append(" ")
            return
        if tag not in TAGS:
            return

        self._depths[tag] += 1
        if tag in _NESTING and self._depths[tag] > _DEPTH_MAX:
            raise ValueError("the document is nested too deeply")
        if tag in HEADINGS:
            self._end_heading()  # the previous one may lack its end tag

        url = values.get("src") or values.get("href", "")
        fragment = url.partition("#")[2]
        if fragment in THEMES:
            values["class"] = fragment
        if tag == "img" and is_external_image(url):
            self._link_to_media(url, values)
            return

        self._note_anchors(tag, values)
        self._open(tag, values)

    def _note_anchors(self, tag: str, values: dict[str, str]) -> None:
        """Records the anchors of the tag that is written next, each with an alias in lower case."""
        keys = ("id", "name") if tag == "a" else ("id",)
        for key in keys:
            if name := anchor_name(values.get(key, "")):
                self.anchors.add(name)
                self._aliases.append((len(self.pieces), name.lower()))

    def _open(self, tag: str, values: dict[str, str]) -> None:
        """Writes a start tag, and notes whether a link or a heading begins."""
        if tag == "img":
            values.setdefault("alt", "")
        elif tag == "a":
            self._is_in_link = "href" in values
        elif tag in HEADINGS:
            # Its id depends on its text, so `_end_heading` may write the tag again.
            self._heading = len(self.pieces), tag, values
            self._words = []
        self.pieces.append(_start_tag(tag, values))

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag == "a":
            self.handle_endtag(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag in HEADINGS:
            self._end_heading()
        elif tag == "a":
            self._is_in_link = False
        if tag in TAGS:
            self._depths[tag] = max(0, self._depths[tag] - 1)
            self.pieces.append(f"</{tag}>")

    def handle_data(self, data: str) -> None:
        if self._heading:
            self._words.append(data)
        self.pieces.append(html.escape(data))

    def close(self) -> None:
        super().close()
        self._end_heading()
        for place, name in self._aliases:  # last, so that none hides an anchor of the same name
            if name not in self.anchors:
                self.anchors.add(name)
                start, alias = self.pieces[place], _start_tag("a", {"id": name}) + "</a>"
                self.pieces[place] = alias + start if start.startswith("<a ") else start + alias

    def _link_to_media(self, url: str, values: dict[str, str]) -> None:
        shown = html.escape(values.get("alt") or url[:100])
        if not self._is_in_link:
            shown = f"{_start_tag('a', {'href': url})}{shown}</a>"
        if values.get("class") in THEMES:
            shown = f'<span class="{values["class"]}">{shown}</span>'
        self.pieces.append(shown)

    def _end_heading(self) -> None:
        if self._heading is None:
            return
        place, tag, values = self._heading
        self._heading, words = None, "".join(self._words)
        name = slug = _slug(words)
        while name in self._slugs:
            self._slugs[slug] += 1
            name = f"{slug}-{self._slugs[slug]}"
        self._slugs[name] = 0
        if not values.get("id"):
            self.pieces[place] = _start_tag(tag, {**values, "id": name})
            self.anchors.add(name)
        if not self._is_in_link:
            # GitHub counts the space beside a heading's picture, and other forges do not.
            self._aliases += [(place, name), (place, _slug(words.strip()))]
            self.pieces.append(
                f'<a class="anchor" href="#{name}" aria-label="Link to this section"></a>'
            )
