"""Draws the chart of ratios as SVG."""

import math
from html import escape

from bench.suite.tables import figures

_WIDTH, _TOP, _ROW_HEIGHT = 880, 68, 24
_PLOT_LEFT, _PLOT_RIGHT = 350, 640
# The chart has its own background, because a site's theme may differ from the browser's.
_STYLE = """<style>
text { font: 13px sans-serif; fill: #1f2328 }
.paper { fill: #fff } .better { fill: #2f81f7 } .worse { fill: #db6d28 } line { stroke: #848d97 }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } .paper { fill: #0d1117 } }
</style>"""


def _text(x: int, y: int, text: str, anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'


def draw(rows: dict) -> str:
    """Returns a bar for each label and its row. The scale is logarithmic, so half and double have
    bars of one length."""
    ratios = sorted((row.ratio, label) for label, row in rows.items())
    scale = [0.5, 2, *(ratio for ratio, _ in ratios)]
    low, high = min(scale), max(scale)

    def x_of(ratio: float) -> int:
        return _PLOT_LEFT + round((_PLOT_RIGHT - _PLOT_LEFT) * math.log(ratio / low, high / low))

    axis, bottom = x_of(1), _TOP + _ROW_HEIGHT * len(ratios)
    title = "The cost of each operation, as a ratio to git's (logarithmic scale)"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {bottom + 12}" role="img">',
        f"<title>{title}</title>",
        _STYLE,
        '<rect class="paper" width="100%" height="100%" rx="6"/>',
        _text(16, 26, title),
        _text(axis - 8, _TOP - 12, "quorepo is better", "end"),
        _text(axis + 8, _TOP - 12, "git is better"),
        _text(_WIDTH - 16, _TOP - 12, "quorepo / git", "end"),
    ]
    for number, (ratio, label) in enumerate(ratios):
        x, y = x_of(ratio), _TOP + _ROW_HEIGHT * number
        kind, gap, anchor = ("better", -6, "end") if ratio < 1 else ("worse", 6, "start")
        left, width = min(x, axis), abs(x - axis)
        parts += [
            _text(16, y + 13, label),
            f'<rect class="{kind}" x="{left}" y="{y}" width="{width}" height="16"/>',
            _text(x + gap, y + 13, f"{ratio:.2f}", anchor),
            _text(_WIDTH - 16, y + 13, figures(rows[label]), "end"),
        ]
    parts.append(f'<line x1="{axis}" y1="{_TOP - 26}" x2="{axis}" y2="{bottom}"/>')
    return "\n".join([*parts, "</svg>\n"])
