"""Renders Markdown as GitHub does. Owns the order of the steps, their limits, and the sanitiser.

The sanitiser comes last, so no mistake of an earlier step can let anything through.
"""

import html
import re

import nh3
import yaml

from quorepo.storage.markup.cmark_process import unsafe_html
from quorepo.storage.markup.escaping import HTML_LENGTH_MAX, marked_html, spelled_text
from quorepo.storage.markup.highlighting import CLASSES, highlight_fence
from quorepo.storage.markup.links import ID_PREFIX, Links, anchor_name
from quorepo.storage.markup.rewriting import ALERTS, HEADINGS, TAGS, THEMES, rewritten
from quorepo.storage.markup.right_to_left import isolate_code
from quorepo.storage.workers.cpu_time import CpuBudget, CpuTimeSpent

_ATTRIBUTES = {
    "*": {"title", "id", "dir"},
    "a": {"href", "name", "aria-label"},
    "img": {"src", "alt", "width", "height", "align", "hspace", "vspace"},
    "source": {"srcset", "media", "type", "width", "height"},
    "details": {"open"},
    "ol": {"start", "type"},
    "table": {"align", "width"},
    **{tag: {"align", "colspan", "rowspan", "valign", "width"} for tag in ("td", "th")},
    **{tag: {"align"} for tag in ("p", "div", *HEADINGS)},
}
_CLASSES = {
    "a": {"anchor", *THEMES},
    "blockquote": {f"alert-{kind}" for kind in ALERTS},
    "img": THEMES,
    "li": {"task"},
    "section": {"footnotes"},
    "span": {*CLASSES.values(), "t-unseen", *THEMES},
}
_FRONT_MATTER = re.compile(r"---[ \t]*\n(.*?\n)(?:---|\.\.\.)[ \t]*(?:\n|\Z)", re.DOTALL)
_FENCE = re.compile(r'<pre(?: lang="([^"]*)")?><code>([^<]*)</code></pre>')
_CODE = re.compile(r"<(pre|code)\b.*?(?:</\1>|\Z)", re.DOTALL)
_TEXT = re.compile(r"(?:^|(?<=>))[^<]+")  # `rewritten` escapes each `<` and `>` that is no tag's


def render_markdown(text: str, links: Links, cpu_s: float) -> str | None:
    """Renders Markdown as sanitised HTML. Returns None if a step takes longer than `cpu_s`, or if
    the result is too large for a page.
    """
    try:
        with CpuBudget(cpu_s) as budget:
            front, body = budget.call(_split_front_matter, text)
            if (parsed := unsafe_html(body, cpu_s, HTML_LENGTH_MAX)) is None:
                return None
            rendered, anchors = budget.call(rewritten, front + parsed)
    except CpuTimeSpent, ValueError:
        return None
    with CpuBudget(cpu_s) as budget:
        rendered = _FENCE.sub(lambda fence: _highlighted(fence, budget), rendered)
    rendered = _TEXT.sub(lambda between: marked_html(between[0]), rendered)
    rendered = _CODE.sub(_ordered, rendered)
    if len(rendered) > HTML_LENGTH_MAX:
        return None
    sanitised = _sanitised(rendered, links, anchors)
    return sanitised if len(sanitised) <= HTML_LENGTH_MAX else None


def _split_front_matter(text: str) -> tuple[str, str]:
    """The front matter as HTML, and the rest as Markdown."""
    found = _FRONT_MATTER.match(text)
    if found is None or not _has_keys(found[1]):
        return "", text
    return f'<pre lang="yaml"><code>{html.escape(found[1])}</code></pre>\n', text[found.end() :]


def _has_keys(block: str) -> bool:
    """Whether the text between two rules is settings. Those of a template may be invalid YAML."""
    if re.match(r"[\w-]+:", block):
        return True
    try:
        return isinstance(yaml.SafeLoader(block).get_single_node(), yaml.MappingNode)
    except yaml.YAMLError, RecursionError, ValueError, OverflowError:  # as for "\UFFFFFFFF"
        return False


def _highlighted(fence: re.Match[str], budget: CpuBudget) -> str:
    language = re.split(r"[,{]", fence[1] or "")[0].lower()
    code = highlight_fence(language, html.unescape(fence[2]), budget)
    # `_ordered` puts these back. Until then they would part a joiner from the letter that needs it.
    code = re.sub("</?bdi[^>]*>", "", code)
    end = "\n" if fence[2].endswith("\n") else ""  # or a last empty line would not show
    return f"<pre><code>{code}{end}</code></pre>"


def _ordered(code: re.Match[str]) -> str:
    return isolate_code(code[0])


def _sanitised(rendered: str, links: Links, anchors: set[str]) -> str:
    def attribute(_tag: str, name: str, value: str) -> str | None:
        if name == "href":
            return links.link(value, anchors)
        if name == "src":
            return links.picture(value)
        if name == "srcset":
            return links.pictures(value)
        if name == "title" and "</" in value:  # the usual way to make two parsers disagree
            return None
        if name in ("alt", "title"):
            return spelled_text(value)
        return ID_PREFIX + anchor_name(value) if name in ("id", "name") else value

    scrolls = {"tabindex": "0"}  # a keyboard must reach what may scroll
    return nh3.clean(
        rendered,
        tags={*TAGS, "bdi"},
        attributes=_ATTRIBUTES,
        allowed_classes=_CLASSES,
        attribute_filter=attribute,
        set_tag_attribute_values={"pre": scrolls, "table": scrolls},
        url_schemes={"http", "https", "mailto", "xmpp", "data"},  # `Links` keeps `data` to pictures
        link_rel="nofollow noopener noreferrer",
    )
