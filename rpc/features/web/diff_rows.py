"""The lines of a diff as rows of a table. A template would take five times as long."""

import re

from markupsafe import Markup

from quorepo.rpc.features.web.changed_words import ChangedWords
from quorepo.storage.history.diff.diff_pages import FileDiff
from quorepo.storage.markup.escaping import file_html
from quorepo.storage.markup.markup_jobs import Excerpt

_CLASSES = {"+": ' class="added"', "-": ' class="removed"', " ": ""}
# In the signs of a file's lines. A remark on a missing line end may follow the removed lines.
_REPLACEMENT = re.compile(r"(-+)\\?(\+*)")

DiffSide = tuple[int, bool]  # a file's number in its diff, and whether it is the new version
Colours = dict[DiffSide, dict[int, str]]  # highlighted HTML by line number


def _shown_text(file: FileDiff) -> str:
    # A file's line ends are shown only where they differ, since they may be the whole change.
    is_crlf = all(text.endswith(b"\r") for sign, _, _, text in file.lines if sign in _CLASSES)
    joined = b"\n".join(line[3].removesuffix(b"\r") if is_crlf else line[3] for line in file.lines)
    return joined.decode(errors="backslashreplace")


def excerpts_of(files: list[FileDiff]) -> dict[DiffSide, Excerpt]:
    """Returns the lines that a diff shows of each file's old and new version, for syntax
    highlighting. Context lines come from the new side.
    """
    found: dict[DiffSide, Excerpt] = {}
    for file in files:
        for (_, old, new, _), text in zip(file.lines, _shown_text(file).split("\n"), strict=False):
            side = file.change.new if new else file.change.old
            if (old or new) and side and side.is_regular:
                if (key := (file.number, bool(new))) not in found:
                    name = side.path.rpartition(b"/")[2].decode(errors="replace")
                    found[key] = Excerpt(name, side.oid, {})
                found[key].lines[new or old] = text
    return found


def _lines_html(colours: Colours, words: ChangedWords, file: FileDiff) -> list[str]:
    """Returns the HTML of each line, with its colours and the marks on its changed words."""
    texts = file_html(file.change.path.decode(errors="replace"), _shown_text(file)).split("\n")
    html = [
        colours.get((file.number, bool(new)), {}).get(new or old, text)
        for (_, old, new, _), text in zip(file.lines, texts, strict=True)
    ]

    for found in _REPLACEMENT.finditer("".join(line[0] for line in file.lines)):
        removed, added = slice(*found.span(1)), slice(*found.span(2))
        marked = words.marked(html[removed], html[added])
        html[removed], html[added] = marked[: len(found[1])], marked[len(found[1]) :]
    return html


def diff_rows(colours: Colours, words: ChangedWords, file: FileDiff) -> Markup:
    """Renders a file's diff as table rows.

    A row's anchor is `f3-R12` for line 12 of the fourth file; `L` marks a removed line.
    """
    rows = []
    lines = _lines_html(colours, words, file)
    for (sign, old, new, _), code in zip(file.lines, lines, strict=True):
        if sign not in _CLASSES:
            kind = "hunk" if sign == "@" else "remark"
            rows.append(f'<tr class="{kind}"><td colspan="3"></td><td>{code}</td></tr>')
            continue
        anchor = f"f{file.number}-R{new}" if new else f"f{file.number}-L{old}"
        link = f'<a href="#{anchor}">{new or old}</a>'
        left, right = (old or "", link) if new else (link, "")
        rows.append(
            f'<tr id="{anchor}"{_CLASSES[sign]}><td>{left}</td><td>{right}</td>'
            f"<td>{sign}</td><td>{code}</td></tr>"
        )
    return Markup("\n".join(rows))  # noqa: S704  (`file_html` has escaped the text)
