"""Describes the losses and fixes of a salvaged state for the operator, with paths instead of
repository ids.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from quorepo.cluster.repair.consistency import Change
from quorepo.cluster.repair.salvage import ANY_TABLE, Loss
from quorepo.cluster.state.sums.tables import summed_tables


def report_lines(
    losses: Sequence[Loss],
    fixes: Sequence[Change],
    paths: Mapping[str, str],
    names_max: int | None,
) -> Iterator[str]:
    """Yields a line for the operator about each range of rows that a damaged state has lost, and
    each fix made to it. `paths` is by repository id.
    """
    if not losses:
        yield "its checks find no wrong or lost row"

    for loss in losses:
        line = f"rows may be wrong or lost in {loss}"
        if loss.missing_percent:
            line += f"; about {loss.missing_percent} % of them are missing"
        if affected := _paths_in(loss, paths):
            line += f"; repositories: {len(affected)}{_listed(affected, names_max)}"
        yield line

    for fix in fixes:
        names = {*fix.names, *(paths.get(key, key) for key in fix.repository_ids)}
        yield f"{fix}{_listed(names, names_max)}"


def _paths_in(loss: Loss, paths: Mapping[str, str]) -> list[str]:
    """Returns the paths of the repositories in a range, if the table is ordered by repository."""
    if loss.table == ANY_TABLE or summed_tables()[loss.table].key[0] != "repository_id":
        return []
    return [path for key, path in paths.items() if loss.touches(key)]


def _listed(names: Collection[str], names_max: int | None) -> str:
    # A damaged row may hold control characters.
    shown = [one if one.isprintable() else ascii(one) for one in sorted(names)[:names_max]]
    if len(shown) < len(names):
        shown.append(f"and {len(names) - len(shown)} more")
    return f" ({', '.join(shown)})" if shown else ""
