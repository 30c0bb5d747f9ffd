"""Writes the saved figures into the documentation.

A page has blocks that begin with `<!-- figures: NAME -->` and end with `<!-- end -->`. This module
replaces their text, and draws the chart.
"""

import re

from support.other_clients import ROOT

from bench.suite import chart
from bench.suite.highlights import BARS, FAILOVER, README_ROWS
from bench.suite.parts.transfers import LARGE_CLONE_MIB
from bench.suite.rows import API, MEAN, RATE, Row, api_means
from bench.suite.tables import figures, number, table, table_of_rows

PAGES = ("README.md", "docs/sizing.md", "tests/bench/README.md")
CHART = "tests/bench/ratios.svg"
_BLOCK = re.compile(r"(<!-- figures: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_LOSS = 2  # the ratio from which a row is listed among the losses


def write(results):
    for name, text in render(results).items():
        (ROOT / name).write_text(text, "utf-8")


def render(results):
    """Returns the new text of each file, by its path in the repository."""
    report = _Report(results)

    def fill(block):
        return f"{block[1]}\n{report.block(block[2])}\n\n{block[3]}"

    pages = {name: _BLOCK.sub(fill, (ROOT / name).read_text("utf-8")) for name in PAGES}
    return {**pages, CHART: report.chart()}


class _Report:
    def __init__(self, results):
        self._conditions, self._runs = results.conditions, results.runs
        self._rows = [*results.rows, *api_means(results.rows)]
        histories = self._conditions["histories"]
        self._names = {label: history["name"] for label, history in histories.items()}
        self._processor = self._conditions["processor"]
        self._machine = f"{self._conditions['cores']} cores ({self._processor})"

    def block(self, name):
        """A block is one of these texts, or "rows" and the parts whose table it shows."""
        if name.startswith("rows "):
            return self._table(name.split()[1:])
        return {
            "summary": self._summary,
            "conditions": self._describe_conditions,
            "losses": self._losses,
            "clones per core": self._clones_per_core,
            "cores to overtake": self._cores_to_overtake,
        }[name]()

    def chart(self):
        rows = {label: self._find(name) for label, name in BARS.items()}
        return chart.draw({self._fill(label, row): row for label, row in rows.items() if row.ratio})

    def _find(self, name):
        """Returns the large history's row, or the only one. A part that failed may lack it."""
        found = (row for row in self._rows if row.name == name and row.history != "small")
        return next(found, Row("", "", name, failure="not measured"))

    def _fill(self, text, row):
        return text.format(peer=row.peer.removeprefix("nginx, "), **self._names)

    def _table(self, parts):
        rows = [row for row in self._rows if row.part in parts]
        if "reads" in parts:
            rows += [row for row in self._rows if row.name == MEAN]
        return table_of_rows(rows, self._names)

    def _summary(self):
        lines = []
        for label, name, conditions in README_ROWS:
            row = self._find(name)
            cells = ["failed", ""]
            if row.ratio:
                cells = [_with_unit(value, row.unit) for value in (row.ours, row.theirs)]
                better = 0 if row.ratio < 1 else 1
                cells[better] = f"**{cells[better]}**"
            lines.append([self._fill(label, row), *cells, self._fill(conditions, row)])

        failover = figures(self._find(FAILOVER))
        return (
            f"{table(['', 'quorepo', 'git', 'conditions'], lines)}\n\n"
            f"The machine has {self._machine}. {self._api_losses()}\n"
            f"After `kill -9` of the leader, the next push succeeds in {failover}."
        )

    def _api_losses(self):
        rows = [row for row in self._rows if row.history == "large" and row.name.startswith(API)]
        losses = sorted((row for row in rows if (row.ratio or 0) > 1), key=lambda row: row.ratio)
        if not losses:
            return "No measured kind of API call takes more CPU than git."
        worst = losses[-1]
        return (
            f"Of {len(rows)} kinds of API call, {len(losses)} take more CPU than {worst.peer}, "
            f"at worst {worst.ratio:.1f} times as much ({worst.name.removeprefix(API)})."
        )

    def _describe_conditions(self):
        conditions = self._conditions
        peers = ", ".join(f"{name} {version}" for name, version in conditions["peers"].items())
        lines = [
            f"- Machine: {self._machine}, with {conditions['memory_gib']} GiB.",
            f"- quorepo: commit {' and '.join(self._runs)}, with CPython {conditions['python']}.",
            f"- Peers: {peers}.",
        ]
        for label, one in conditions["histories"].items():
            sizes = f"{one['commits']:,} commits and {one['files']:,} files"
            lines.append(f"- The {label} history: {one['name']} at {one['commit']}, with {sizes}.")
        return "\n".join(lines)

    def _losses(self):
        rows = [row for row in self._rows if row.history != "small" and (row.ratio or 0) >= _LOSS]
        rows.sort(key=lambda row: -row.ratio)
        lines = [[row.name, row.peer, figures(row), number(row.ratio)] for row in rows]
        return table(["work", "peer", "quorepo / peer", "ratio"], lines)

    def _clones_per_core(self):
        def rate(name, amount):
            row = self._find(name)
            return figures(row) if row.failure else number(1000 * amount / row.ours, digits=2)

        lines = []
        for protocol in ("SSH", "HTTPS"):
            large = rate(f"{protocol}: clone of {LARGE_CLONE_MIB} MiB", LARGE_CLONE_MIB)
            lines.append([protocol, large, rate(f"{protocol}: git clone of ten commits", 1)])
        return table(
            [f"one core ({self._processor})", "MiB of large clones", "or small clones"], lines
        )

    def _cores_to_overtake(self):
        """git's CPU time can spread over all cores, and that of our core process cannot."""
        loads = {"lone pushes": "a lone push", "32 clients of one repository": "a push among 32"}
        lines = []
        for label, name in loads.items():
            our_ms = self._find(f"the leader's core process: {name}").ours
            their_ms = self._find(f"three nodes: {name}").theirs
            if our_ms and their_ms:
                lines.append([label, number(1000 / our_ms, digits=2), f"{their_ms / our_ms:.0f}"])
            else:
                lines.append([label, "failed", ""])
        header = ["load", "the leader's most pushes a second", "cores with which git takes more"]
        return table(header, lines)


def _with_unit(value, unit):
    return number(value) if unit == RATE else f"{number(value)} {unit}"
