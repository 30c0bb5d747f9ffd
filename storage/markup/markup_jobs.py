"""The worker jobs for syntax highlighting and Markdown. Some texts keep a parser busy almost
indefinitely, so only a worker runs them.

The libraries are imported by the first job, so that no process starts more slowly for them.
"""

import contextlib

from msgspec import Struct

from quorepo.storage.history.diff.charsets import as_utf8, readable_charset
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.markup.escaping import HTML_LENGTH_MAX, code_html
from quorepo.storage.markup.links import Links
from quorepo.storage.workers.cpu_time import CpuBudget, CpuTimeSpent


class Highlighted(Struct):
    """Highlighted code as HTML lines; empty if the language is unknown or the time ran out."""

    lines: list[str] = []
    language: str = ""


class Highlight(Query[Highlighted]):
    """The job that highlights the syntax of a file's lines, which must have no line ends."""

    label = "highlight"
    starts_in = "worker"
    file_name: str
    lines: list[str]
    cpu_s: float

    def answer(self, history: History) -> Highlighted:
        """Returns the syntax-highlighted HTML of a file's lines, and the name of its language."""
        from quorepo.storage.markup.highlighting import highlight_file

        return Highlighted(*highlight_file(self.file_name, self.lines, self.cpu_s))


class Excerpt(Struct):
    """Some lines of a stored file, by their numbers from 1, as a page shows them."""

    file_name: str
    oid: bytes
    lines: dict[int, str]


class HighlightExcerpts(Query[list[dict[int, str]]]):
    """The worker job that highlights the syntax of selected lines of several files, as for a diff,
    within a time and a size limit.

    It reads each file from its start, because an excerpt may begin inside a string or a comment.
    It omits the lines that differ from the file's, such as truncated ones.
    """

    label = "highlight"
    starts_in = "worker"
    excerpts: list[Excerpt]
    file_bytes_max: int
    cpu_s: float
    merged: UnstoredTree | None = None

    def answer(self, history: History) -> list[dict[int, str]]:
        """Returns the highlighted HTML of each file excerpt by line number, until the time or size
        limit.
        """
        history = history.including(self.merged)
        found, length = [], 0
        with CpuBudget(self.cpu_s) as budget, contextlib.suppress(CpuTimeSpent):
            for excerpt in self.excerpts:
                marked = self._marked(history, excerpt, budget)
                length += sum(map(len, marked.values()))
                if length > HTML_LENGTH_MAX:
                    break
                found.append(marked)
        return found

    def _marked(self, history: History, excerpt: Excerpt, budget: CpuBudget) -> dict[int, str]:
        from quorepo.storage.markup.highlighting import highlight_start

        if history.size(excerpt.oid) > self.file_bytes_max:
            return {}
        content = history.blob(excerpt.oid)
        text = as_utf8(content, readable_charset(content) or "utf-8").decode(
            "utf-8-sig", "backslashreplace"
        )
        lines = text.replace("\r\n", "\n").split("\n")
        marked, _ = highlight_start(excerpt.file_name, lines, max(excerpt.lines), budget)
        return {
            number: html + code_html(excerpt.lines[number][len(line) :])
            for number, (line, html) in enumerate(zip(lines, marked, strict=False), 1)
            if excerpt.lines.get(number) in (line, f"{line}\r")  # a diff shows mixed line ends
        }


class RenderMarkdown(Query[str | None]):
    """The job that renders Markdown as sanitised HTML; None if it runs out of time or space."""

    label = "markdown"
    starts_in = "worker"
    text: str
    links: Links
    cpu_s: float

    def answer(self, history: History) -> str | None:
        """Renders Markdown as sanitised HTML; returns None if that exceeds a limit."""
        from quorepo.storage.markup.markdown import render_markdown

        return render_markdown(self.text, self.links, self.cpu_s)
