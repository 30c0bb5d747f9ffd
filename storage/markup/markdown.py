"""Renders Markdown as forges do: with tables, task lists, anchors and highlighted fences.

The sanitiser comes last, so no mistake of an earlier step can let anything through.
"""

from __future__ import annotations

import collections
import html
import re
from collections.abc import Sequence
from html.parser import HTMLParser

import nh3
from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, reference
from markdown_it.token import Token

from quorepo.storage.markup.escaping import HTML_LENGTH_MAX
from quorepo.storage.markup.highlighting import CLASSES, highlight_fence
from quorepo.storage.markup.links import ID_PREFIX, Links, leads_elsewhere
from quorepo.storage.workers.cpu_time import CpuBudget, CpuTimeSpent

_HEADINGS = ("h1", "h2", "h3", "h4", "h5", "h6")
_TAGS = (
    "a abbr b blockquote br caption cite code dd del details div dl dt em figcaption figure hr i "
    "img ins kbd li mark ol p pre q s samp small span strong sub summary sup table tbody td tfoot "
    "th thead tr tt u ul var"
)
_ATTRIBUTES = {
    "*": {"title"},
    "a": {"href", "id", "name", "aria-label"},
    "img": {"src", "alt", "width", "height", "align"},
    "details": {"open"},
    "ol": {"start"},
    **{tag: {"align", "colspan", "rowspan"} for tag in ("td", "th")},
    **{tag: {"align", "id"} for tag in ("p", "div", *_HEADINGS)},
}
_CLASSES = {"span": {*CLASSES.values(), "t-unseen"}, "a": {"anchor"}, "li": {"task"}}
_FRONT_MATTER = re.compile(r"\A---\n(\w+:.*?\n)---\n", re.DOTALL)
_BOXES = {"[ ] ": "☐ ", "[x] ": "☑ ", "[X] ": "☑ "}
_WEB_URL = re.compile(r"""(https?://[^\s<>"]*[^\s<>"'.,:;!?)\]])""")


def _reference_but_no_footnote(state: StateBlock, line: int, end: int, silent: bool) -> bool:
    """To CommonMark `[^1]: note` defines a link to "note". A footnote stays text."""
    is_footnote = state.src.startswith("[^", state.bMarks[line] + state.tShift[line])
    return not is_footnote and reference(state, line, end, silent)


_parser = MarkdownIt("commonmark").enable(["table", "strikethrough"])
_parser.block.ruler.at("reference", _reference_but_no_footnote)


def render_markdown(text: str, links: Links, cpu_s: float) -> str | None:
    """None if a step takes longer than `cpu_s`, or if the HTML is too long for a page."""
    text = _FRONT_MATTER.sub(r"````yaml\n\1````\n", text)
    try:
        with CpuBudget(cpu_s) as budget:
            tokens = budget.call(_parser.parse, text)
        with CpuBudget(cpu_s) as budget:
            _highlight_fences(tokens, budget)
        with CpuBudget(cpu_s) as budget:
            rendered = budget.call(_rendered, tokens)
    except CpuTimeSpent:
        return None
    if len(rendered) > HTML_LENGTH_MAX:
        return None
    sanitised = _sanitised(rendered, links)
    return sanitised if len(sanitised) <= HTML_LENGTH_MAX else None


def _highlight_fences(tokens: Sequence[Token], budget: CpuBudget) -> None:
    for token in tokens:
        if token.type in ("fence", "code_block"):
            language = re.split(r"[\s,{]", token.info.strip())[0].lower()
            code = highlight_fence(language, token.content, budget)
            token.type, token.content = "html_block", f"<pre><code>{code}</code></pre>\n"


def _rendered(tokens: Sequence[Token]) -> str:
    slugs: collections.Counter[str] = collections.Counter()
    for place, token in enumerate(tokens):
        if token.type == "heading_open":
            _add_anchor(token, tokens[place + 1], slugs)
        elif token.type == "list_item_open" and tokens[place + 1].type == "paragraph_open":
            inline = tokens[place + 2]
            start, children = inline.content[:4], inline.children
            if start in _BOXES and children and children[0].content.startswith(start):
                children[0].content = _BOXES[start] + children[0].content[4:]
                token.attrs["class"] = "task"
        elif style := token.attrs.pop("style", None):  # of a table's cell
            token.attrs["align"] = str(style).removeprefix("text-align:")
    linker = _Linker()
    linker.feed(_parser.renderer.render(tokens, _parser.options, {}))
    linker.close()
    return "".join(linker.pieces)


def _add_anchor(heading: Token, inline: Token, slugs: collections.Counter[str]) -> None:
    """The ids are GitHub's, because documents link to those."""
    children = inline.children or []
    words = "".join(each.content for each in children if each.type in ("text", "code_inline"))
    slug = re.sub(r"[^\w\- ]", "", words.strip().lower()).replace(" ", "-")
    slugs[slug] += 1
    heading.attrs["id"] = name = slug if slugs[slug] == 1 else f"{slug}-{slugs[slug] - 1}"
    anchor = f'<a class="anchor" href="#{name}" aria-label="Link to this section"></a>'
    inline.children = [*children, Token("html_inline", "", 0, content=anchor)]


class _Linker(HTMLParser):
    """Makes links of bare URLs, and of the pictures that lie elsewhere."""

    def __init__(self) -> None:
        super().__init__()
        self.pieces: list[str] = []
        self._open: collections.Counter[str] = collections.Counter()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        self._open[tag] += 1
        if tag == "img" and leads_elsewhere(source := values.get("src", "")):
            self._link(source, values.get("alt") or source[:100])
            return
        if tag == "img":
            values.setdefault("alt", "")
        written = "".join(f' {name}="{html.escape(value)}"' for name, value in values.items())
        self.pieces.append(f"<{tag}{written}>")

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag == "a":
            self.handle_endtag(tag)

    def handle_endtag(self, tag: str) -> None:
        self._open[tag] = max(0, self._open[tag] - 1)
        self.pieces.append(f"</{tag}>")

    def handle_data(self, data: str) -> None:
        is_code = self._open["code"] or self._open["pre"]
        for place, piece in enumerate([data] if is_code else _WEB_URL.split(data)):
            if place % 2:
                self._link(piece, piece)
            else:
                self.pieces.append(html.escape(piece))

    def _link(self, url: str, text: str) -> None:
        shown = html.escape(text)
        self.pieces.append(
            shown if self._open["a"] else f'<a href="{html.escape(url)}">{shown}</a>'
        )


def _sanitised(rendered: str, links: Links) -> str:
    def attribute(_tag: str, name: str, value: str) -> str | None:
        if name == "href":
            return links.link(value)
        if name == "src":
            return links.picture(value)
        return ID_PREFIX + value.removeprefix(ID_PREFIX) if name in ("id", "name") else value

    scrolls = {"tabindex": "0"}  # a keyboard must reach what may scroll
    return nh3.clean(
        rendered,
        tags={*_TAGS.split(), *_HEADINGS},
        attributes=_ATTRIBUTES,
        allowed_classes=_CLASSES,
        attribute_filter=attribute,
        set_tag_attribute_values={"pre": scrolls, "table": scrolls},
        url_schemes={"http", "https", "mailto"},
        link_rel="nofollow noopener noreferrer",
    )
