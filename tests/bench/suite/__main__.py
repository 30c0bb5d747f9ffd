"""Measures quorepo beside its peers, and writes the figures into the documentation.

Exits with 1 if a row is over its limit, and with 2 if a row fails or gives a wrong answer.
"""

import argparse
import signal
import sys
import tempfile
import time
from pathlib import Path

from bench.suite import programs, report
from bench.suite.limits import is_over
from bench.suite.parts import PARTS
from bench.suite.results import FILE, Results, conditions_here, this_run
from bench.suite.rows import Recorder, api_means
from bench.suite.site import open_site
from bench.suite.tables import describe


def _parser():
    parser = argparse.ArgumentParser(prog="python -m bench.suite", description=__doc__)
    parser.add_argument("--large", type=Path, help="a clone with over 20,000 commits")
    parser.add_argument("--small", type=Path, help="a clone with a few thousand commits")
    parser.add_argument("--parts", help=f"with commas, some of: {' '.join(PARTS)}")
    parser.add_argument("--rows", default="", metavar="REGEX", help="only rows with such names")
    parser.add_argument("--only", choices=("large", "small"), help="only the rows of this history")
    parser.add_argument("--print", action="store_true", help="change no file")
    parser.add_argument("--render", action="store_true", help="only write the saved figures")
    return parser


def _plan(options, histories):
    """Returns the label, the history and the parts of each site."""
    names = options.parts.split(",") if options.parts else PARTS
    if unknown := set(names) - PARTS.keys():
        sys.exit(f"there is no part {min(unknown)!r}; the parts are: {' '.join(PARTS)}")
    parts = [part for part in PARTS.values() if part.name in names]

    for_each = [part for part in parts if part.is_for_each_history]
    once = [part for part in parts if not part.is_for_each_history]
    sites = [(label, path, for_each) for label, path in histories.items()]
    # The README's rows come first, in case the run is interrupted.
    sites.insert(1, ("", histories.get("small") or histories["large"], once))
    return [site for site in sites if site[2] and options.only in (None, site[0])]


def _results_to_extend(options, histories):
    """Returns the saved results if this run repeats some of their rows, and else empty ones."""
    conditions = conditions_here(histories)
    if options.print or not (options.parts or options.rows or options.only):
        return Results(conditions)

    saved = Results.load()
    if saved.conditions != conditions:
        sys.exit(f"{FILE} is of another machine, peer or history; run all parts, or add --print")
    return saved


def _measure(label, source, parts, pattern):
    """Yields each part with its rows, as it finishes."""
    with (
        tempfile.TemporaryDirectory(prefix="quorepo-bench-") as folder,
        open_site(Path(folder), source) as site,
    ):
        for part in parts:
            began = time.monotonic()
            recorder = Recorder(part.name, label, pattern, lambda row: _say(describe(row)))
            with recorder.attempt(f"the rest of {part.name}"):
                if part.needs_history_on_node:
                    site.publish()
                part.run(site, recorder)
            _say(f"-- {part.name} took {time.monotonic() - began:.0f} s with {source.name}")
            yield part, recorder.rows


def _say(line):
    print(line, flush=True)


def _judge(rows):
    """Prints the rows that need attention, and returns the exit status."""
    failed, over = [row for row in rows if row.failure], list(filter(is_over, rows))
    _say(f"\n{len(rows)} rows: {len(failed)} failed, {len(over)} are over their limit")
    for row in (*failed, *over):
        _say(describe(row))
    return 2 if failed or not rows else 1 if over else 0


def main():
    parser = _parser()
    options = parser.parse_args()
    if options.render:
        report.write(Results.load())
        return 0

    given = {"large": options.large, "small": options.small}
    histories = {label: path.resolve() for label, path in given.items() if path}
    if len(histories) < (1 if options.print else 2):
        parser.error("name a large and a small history; with --print, one is enough")
    plan = _plan(options, histories)

    programs.put_on_path()
    if missing := programs.missing():
        sys.exit("\n".join(missing))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))

    results, measured = _results_to_extend(options, histories), []
    results.runs = list(dict.fromkeys([*results.runs, this_run()]))
    for label, source, parts in plan:
        for part, rows in _measure(label, source, parts, options.rows):
            measured += rows
            results.replace(part.name, label, options.rows, rows)
            if not options.print:
                results.save()
                report.write(results)

    means = [] if options.rows else api_means(results.rows)
    for mean in means:
        _say(describe(mean))
    return _judge([*measured, *means])


if __name__ == "__main__":
    sys.exit(main())
