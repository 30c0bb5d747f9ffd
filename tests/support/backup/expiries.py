"""Runs `backup expire` on the archive of an ArchivedCluster, now or some days from now."""

from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from support.backup.archived_cluster import DAY_MS, now_ms


def plan(site, keep_days=50, in_days=0):
    later_ms = now_ms() + in_days * DAY_MS
    return plan_expiry(site.archive, site.folder, now_ms=later_ms, keep_ms=keep_days * DAY_MS)


def run(site, keep_days=50, in_days=0):
    expire(site.archive, plan(site, keep_days, in_days))


def run_twice(site, keep_days=50):
    run(site, keep_days)
    run(site, keep_days, in_days=2)
