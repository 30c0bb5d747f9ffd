"""Time series as `promtool test rules` writes them: recorded once, played back in every test.

Owns the format of the files in `drills/`.
"""

import dataclasses
import itertools
import re
import urllib.request
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

FOLDER = Path(__file__).parent / "drills"
RULES = Path(__file__).parents[2] / "deploy" / "prometheus" / "quorepo.rules.yml"
INTERVAL_S = 15  # what the rules are made for
_CONTINUED = 100  # scrapes after the last recorded one: 25 minutes
_METRIC = re.compile(r"\bquorepo_[a-z0-9_]+")
_SAMPLE = re.compile(r"^(\w+(?:\{.*\})?) ([^ ]+)$", re.MULTILINE)
GROWING = ("_total", "_bucket", "_sum", "_count")
# Only a node whose clients use TLS has them, and a demo's do not.
NOT_IN_A_DEMO = {
    "quorepo_listener_certificate_expiry_seconds",
    "quorepo_listener_certificate_lifetime_seconds",
}
NOT_RECORDED = {
    "quorepo_end_overdue_seconds",  # no drill gives a repository an end
    "quorepo_peer_certificate_lifetime_seconds",  # no drill's certificate nears its end
    "quorepo_fronts",  # no drill has any
    "quorepo_credentials_expiring",  # no drill has a token in its last weeks
    # No drill lasts for two weeks.
    "quorepo_level_known",
    "quorepo_level_cluster",
    # The alerts on growth wait for an hour.
    "quorepo_disk_free_bytes",
    "quorepo_disk_free_inodes",
    "quorepo_state_bytes",
    "quorepo_tier_stored_bytes",
    # A drill is played back in 1970, so its dates cannot be compared with the clock.
    "quorepo_background_job_success_timestamp_seconds",
}


def metrics_in(text: str) -> set[str]:
    """The names of metrics that an expression asks for."""
    return set(_METRIC.findall(text))


def samples(url: str, timeout_s: float) -> dict[str, float]:
    """What one scrape gives, by series. Raises OSError, as Prometheus' `up` is 0."""
    with urllib.request.urlopen(url, timeout=timeout_s) as answer:
        text = answer.read().decode()
    return {series: float(value) for series, value in _SAMPLE.findall(text)}


@dataclasses.dataclass(frozen=True)
class Recorded:
    """What was scraped in a drill. `begins_s`: when it happened, after the first scrape."""

    what: str
    begins_s: int
    series: Mapping[str, str]

    @classmethod
    def read(cls, name: str) -> Recorded:
        head, *lines = (FOLDER / f"{name}.txt").read_text().splitlines()
        begins_s, what = head.removeprefix("# ").split(" s: ", 1)
        return cls(what, int(begins_s), dict(line.split(" = ") for line in lines))


def write_recorded(
    name: str, what: str, begins_s: int, scrapes: Sequence[Mapping[str, float]]
) -> None:
    """Writes down those series that can make a difference to the rules."""
    lines = [f"# {begins_s} s: {what}"]
    for series in sorted(set(itertools.chain(*scrapes))):
        values = [scrape.get(series) for scrape in scrapes]
        if not _is_idle(series, values):
            lines.append(f"{series} = {' '.join(_written(series, values))}")
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / f"{name}.txt").write_text("\n".join(lines) + "\n")


def _is_idle(series: str, values: Iterable[float | None]) -> bool:
    """A counter that stood still, a problem that nobody had, syncs that were fast."""
    known = {value for value in values if value is not None}
    if "quorepo_health_problems" in series:
        return known == {0.0}
    if 'le="0.0' in series:
        return True
    return len(known) == 1 and series.partition("{")[0].endswith(GROWING)


def _written(series: str, values: Sequence[float | None]) -> Iterator[str]:
    """`3x2` is 3 three times; a series that ends is `stale`, as Prometheus marks it."""
    was_there = False
    for value, alike in itertools.groupby(values):
        count = len(list(alike))
        if value is not None:
            yield f"{value:.15g}" + (f"x{count - 1}" if count > 1 else "")
        else:
            yield ("stale" if was_there else "_") + (f" _x{count - 1}" if count > 1 else "")
        was_there = value is not None
    last, before = values[-1], values[-3]
    if last is None:
        return
    # What lasts goes on as it was at the end: gauges stay, counters grow as they did.
    grows = series.partition("{")[0].endswith(GROWING) and before is not None
    step = max(0.0, (last - before) / 2) if grows and before is not None else 0.0
    yield f"{last + step:.15g}+{step:.15g}x{_CONTINUED}"
