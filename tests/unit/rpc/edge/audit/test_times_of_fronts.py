"""A request that a front reports later keeps its time, and the audit's files stay in order."""

from quorepo.rpc.edge.audit.audit_entries import Entry
from quorepo.rpc.edge.audit.trail import AuditCounter


def test_audit_entry_from_a_front_process_keeps_its_time_unless_newer_ones_were_flushed():
    now_ms = 0
    front, edge = (AuditCounter("read", None, 10, lambda: now_ms) for _ in range(2))
    reported = []
    front.forward = lambda *counted: reported.append(counted)

    def taken():
        return [(entry.user, *counted) for entry, counted in edge.take().items()]

    for process, user in ((front, "a"), (front, "b"), (front, "late"), (edge, "c"), (edge, "b")):
        now_ms += 10
        process.count(Entry(user=user, action="read"))
    for counted in reported[:2]:
        edge.count(*counted)
    assert taken() == [("a", 10, 1), ("b", 20, 2), ("c", 40, 1)]
    now_ms += 10
    edge.count(*reported[2])
    assert taken() == [("late", 50, 1)]
