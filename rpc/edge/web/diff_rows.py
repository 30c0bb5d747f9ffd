"""The lines of a diff as rows of a table. A template would take five times as long."""

from __future__ import annotations

from markupsafe import Markup

from quorepo.storage.history.diff_pages import FileDiff
from quorepo.storage.markup.escaping import code_html

_CLASSES = {"+": ' class="added"', "-": ' class="removed"', " ": ""}


def diff_rows(file: FileDiff) -> Markup:
    """Renders a file's diff as table rows.

    A row's anchor is `f3-R12` for line 12 of the fourth file; `L` marks a removed line.
    """
    # A file's line ends are shown only where they differ, since they may be the whole change.
    is_crlf = all(text.endswith(b"\r") for sign, _, _, text in file.lines if sign in _CLASSES)
    joined = b"\n".join(line[3].removesuffix(b"\r") if is_crlf else line[3] for line in file.lines)
    texts = code_html(joined.decode(errors="backslashreplace")).split("\n")
    rows = []
    for (sign, old, new, _), text in zip(file.lines, texts, strict=True):
        if sign not in _CLASSES:
            kind = "hunk" if sign == "@" else "remark"
            rows.append(f'<tr class="{kind}"><td colspan="3"></td><td>{text}</td></tr>')
            continue
        anchor = f"f{file.number}-R{new}" if new else f"f{file.number}-L{old}"
        link = f'<a href="#{anchor}">{new or old}</a>'
        left, right = (old or "", link) if new else (link, "")
        rows.append(
            f'<tr id="{anchor}"{_CLASSES[sign]}><td>{left}</td><td>{right}</td>'
            f"<td>{sign}</td><td>{text}</td></tr>"
        )
    return Markup("\n".join(rows))  # noqa: S704  (`code_html` has escaped the text)
