"""Builds and prints the report of `quorepo cluster check`, with its verdict."""

from collections.abc import Iterator, Mapping
from typing import Any

from quorepo.rpc.cli.cluster.check.ledger import Outage, RequestStats
from quorepo.rpc.cli.cluster.check.protocol import WrongData
from quorepo.rpc.cli.cluster.check.workload import Probe, Workload
from quorepo.rpc.cli.common.output import print_table, say


def make_report(
    run: Workload,
    final_refs: Mapping[bytes, bytes] | None,
    outage_s_max: float,
    *,
    is_interrupted: bool,
) -> dict[str, Any]:
    """Builds the report of `quorepo cluster check`, with its problems and its verdict.

    `final_refs` is a linearizable read after the run, if one succeeded.
    """
    probes = [*run.probes, *run.large]
    lost, problems = _count_lost_pushes(probes, final_refs)

    for one in probes:
        counts = {
            "lost acknowledged pushes": lost.get(one),
            "stale reads": one.stale.count(),
            "reads with wrong data": one.wrong_reads,
        }
        problems += [f"{one.listener}: {what}: {count}" for what, count in counts.items() if count]

    # Without the final read, only the problems above prove a failure. Failed requests and
    # outages are listed, but leave the run unverified.
    is_unverified = final_refs is None and not problems
    problems += _failures(run)
    problems += _long_outages(run, outage_s_max)
    if is_unverified:
        verdict = "unverified"
    elif problems:
        verdict = "failed"
    elif is_interrupted:
        verdict = "interrupted"
    else:
        verdict = "passed"

    return {
        "verdict": verdict,
        "problems": problems,
        "acknowledged_pushes": sum(one.pushes.ok for one in probes),
        "failed_pushes": sum(one.pushes.failed for one in probes),
        "unknown_pushes": sum(one.pushes.unknown for one in probes),
        "lost_pushes": sum(lost.values()) if len(lost) == len(probes) else None,
        "stale_reads": sum(one.stale.count() for one in probes),
        "outage": _outage(run.outage),
        "outages": {place: _outage(one) for place, one in run.outages.items()},
        "listeners": [_row(one, lost.get(one)) for one in run.probes],
        "large_pushes": [
            {**_row(one, lost.get(one)), "bytes": one.size_bytes} for one in run.large
        ],
    }


def _count_lost_pushes(
    probes: list[Probe], final_refs: Mapping[bytes, bytes] | None
) -> tuple[dict[Probe, int], list[str]]:
    """Returns how many acknowledged pushes each probe lost, and the wrong data in `final_refs`.

    A probe has no count if its branch was not read, or holds wrong data.
    """
    if final_refs is None:
        return {}, []

    lost = {}
    wrong_data = []
    for probe in probes:
        try:
            lost[probe] = probe.branch.acknowledged_after(probe.branch.observe(final_refs))
        except WrongData as error:
            wrong_data.append(str(error))
    return lost, wrong_data


def _failures(run: Workload) -> Iterator[str]:
    """Yields the failures that count. With a duration, a listener may fail and recover."""
    for one in run.probes:
        stats_by_kind = {"pushes": one.pushes, "reads": one.reads}
        if failing := [what for what, stats in stats_by_kind.items() if stats.is_failing]:
            yield f"{one.listener}: {' and '.join(failing)} were failing when the check ended"
    working = {one.listener for one in run.probes if one.pushes.ok}
    ssh = [one.pushes for one in run.probes if one.listener.protocol == "ssh"]
    if ssh and all(one.is_failing and not one.ok for one in ssh):
        yield (
            "no push over SSH succeeded; check that the nodes are in known_hosts, "
            "and that your key's user has the role 'write' on --folder"
        )
    for one in run.large:
        if one.pushes.is_failing:
            problem = f"{one.listener}: the large push was not acknowledged"
            if one.listener in working:
                problem += "; check the proxy's size limit and timeouts, and the cluster's quotas"
            yield problem
        if one.reads.failed:
            yield f"{one.listener}: the large push could not be fetched everywhere"


def _long_outages(run: Workload, limit_s: float) -> Iterator[str]:
    """Yields the long outages of the cluster and of balancers. One node may be down for longer."""
    balancers = [one.listener.address for one in run.probes if one.listener.node is None]
    for place, outage in [("cluster", run.outage), *((one, run.outages[one]) for one in balancers)]:
        if outage.longest_s > limit_s:
            yield (
                f"{place}: no push succeeded for {outage.longest_s:.1f} s, "
                f"which exceeds --max-outage ({limit_s:g} s)"
            )


def _outage(outage: Outage) -> dict[str, Any]:
    return {
        "longest_s": round(outage.longest_s, 1),
        "ongoing": outage.is_ongoing(),
        "has_failures": outage.has_failures(),
    }


def _outage_text(outage: Mapping[str, Any]) -> str:
    length = f"{outage['longest_s']:g} s"
    if outage["ongoing"]:
        return f"{length} (ongoing)"
    is_wait = outage["longest_s"] and not outage["has_failures"]
    return f"{length} (longest wait; no push failed)" if is_wait else length


def _row(probe: Probe, lost: int | None) -> dict[str, Any]:
    return {
        "node": probe.listener.node,
        "protocol": probe.listener.protocol,
        "address": probe.listener.address,
        "pushes": {**_stats_document(probe.pushes), "unknown": probe.pushes.unknown, "lost": lost},
        "reads": {**_stats_document(probe.reads), "stale": probe.stale.count()},
    }


def _stats_document(stats: RequestStats) -> dict[str, Any]:
    return {
        "ok": stats.ok,
        "failed": stats.failed,
        "p50_ms": stats.percentile_ms(50),
        "p99_ms": stats.percentile_ms(99),
        "max_ms": stats.percentile_ms(100),
        "errors": stats.causes,
    }


def print_report(report: dict[str, Any]) -> None:
    """Prints the report of `quorepo cluster check` as text, with the verdict last."""
    rows: list[list[str]] = []
    lines: list[str] = []
    for row in (*report["listeners"], *report["large_pushes"]):
        place = row["node"] or row["address"]
        kind = "large" if "bytes" in row else row["protocol"]

        cells = [place, kind]
        for what, stats in (("push", row["pushes"]), ("read", row["reads"])):
            total = stats["ok"] + stats["failed"] + stats.get("unknown", 0)
            cells.append(f"{stats['ok']} of {total}")
            cells.append(f"{stats['p50_ms']:.0f} / {stats['max_ms']:.0f}" if stats["ok"] else "-")
            lines += [f"error: {place} ({kind}): {what}: {cause}" for cause in stats["errors"]]
        rows.append(cells)
    print_table("", ["through", "kind", "pushes", "p50 / max ms", "reads", "p50 / max ms"], rows)

    lost_count = report["lost_pushes"]
    lost = "losses NOT verified" if lost_count is None else f"{lost_count} lost"
    outages = [
        f"{place} {_outage_text(one)}"
        for place, one in (("cluster", report["outage"]), *report["outages"].items())
    ]
    lines += [
        f"pushes: {report['acknowledged_pushes']} acknowledged, {lost}, "
        f"{report['failed_pushes']} failed, {report['unknown_pushes']} with unknown outcome",
        f"stale reads: {report['stale_reads']}",
        f"longest outage: {', '.join(outages)}",
        *(f"skipped: {one}" for one in report["skipped"]),
        *(f"problem: {one}" for one in report["problems"]),
        f"result: {report['verdict']}",
    ]
    say("\n".join(lines))
