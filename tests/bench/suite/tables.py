"""Formats rows as lines of a terminal and as Markdown tables."""

from bench.suite.limits import is_over, limit_of


def number(value, digits=3):
    """Formats a figure. One of 20 or more is rounded to so many significant digits."""
    if value >= 20:
        return f"{float(f'{value:.{digits}g}'):,.0f}"
    return f"{value:.1f}" if value >= 2 else f"{value:.2f}"


def figures(row):
    """Returns a text such as "12 / 30 ms"."""
    if row.failure:
        return "**failed**"
    values = (number(value) for value in (row.ours, row.theirs) if value is not None)
    return f"{' / '.join(values)} {row.unit}"


def describe(row):
    """Returns one line with all that is known of the row."""
    name = f"{row.name} ({', '.join(filter(None, (row.part, row.history)))})"
    if row.failure:
        return f"FAILED {name}: {row.failure}"
    if row.ratio is None:
        return f"{name}: {figures(row)}"

    text = f"{name}: {figures(row)}, {row.ratio:.2f} times {row.peer}"
    if row.old_gits:
        text += f", {row.ours / row.old_gits:.2f} times {row.old_git}"
    return f"{text}; OVER {limit_of(row.name).ratio:g}" if is_over(row) else text


def table(header, lines):
    """Returns a Markdown table of lists of cells."""
    text = [
        "|" + "".join(f" {cell} |" if cell else " |" for cell in line) for line in (header, *lines)
    ]
    return "\n".join([text[0], "|" + "---|" * len(header), *text[1:]])


def table_of_rows(rows, history_names):
    """Returns a table with a line for each name, and columns for each history."""
    histories = list(dict.fromkeys(row.history for row in rows))
    old_git = next((row.old_git for row in rows if row.old_git), "")
    header = ["work", "peer"]
    for history in histories:
        header += [
            f"{history_names[history]}: quorepo / peer" if history else "quorepo / peer",
            "ratio",
        ]
        header += [f"to {old_git}"] if old_git else []

    lines = []
    for name in dict.fromkeys(row.name for row in rows):
        named = {row.history: row for row in rows if row.name == name}
        peer = next((row.peer for row in named.values() if row.peer), "")
        cells = [name, peer]
        for history in histories:
            cells += _cells(named.get(history))[: 3 if old_git else 2]
        lines.append([*cells, _limit(name) if peer else ""])
    return table([*header, "limit"], lines)


def _cells(row):
    if not row:
        return ["", "", ""]
    ratio = "" if row.ratio is None else number(row.ratio)
    old_ratio = number(row.ours / row.old_gits) if row.old_gits else ""
    return [figures(row), f"**{ratio}**" if is_over(row) else ratio, old_ratio]


def _limit(name):
    limit = limit_of(name)
    return f"{limit.ratio:g}, a goal" if limit.is_goal else f"{limit.ratio:g}"
