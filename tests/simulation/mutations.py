"""Each safety rule taken out of the product, one by one: the simulator has to notice every time.

`python -m simulation.mutations` runs fresh schedules against each mutant until one fails, and
prints after how many. A mutant that survives means that the schedules, or the rules, are too weak.
Owns the table; what a mutant changes is the text of one method, so that a mutant whose method has
changed says so instead of testing nothing.
"""

import argparse
import dataclasses
import inspect
import sys
import textwrap
import time
from collections.abc import Callable
from types import ModuleType
from typing import Any

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.backup.archive import blob_copies, tier_store
from quorepo.cluster.packs import inline_packs, sweep
from quorepo.cluster.raft import (
    appending,
    durable,
    elections,
    engine,
    group_log,
    host,
    journal,
    lacked_changes,
    proposing,
    read_index,
    reconfiguration,
    recovery,
    replication,
    reverts,
    segment,
    snapshots,
    votes,
)
from quorepo.cluster.snapshot import staging
from quorepo.cluster.state import store
from quorepo.cluster.state.machine import apply, rewind, tier
from quorepo.cluster.tier import cached_disk, eviction, expiry, loading, stores, storing, uploader
from quorepo.rpc.edge.writes import backlog_limit
from quorepo.storage.disk import layout
from simulation.setting import REPAIR_DIGIT, REVERT_DIGIT, TIER_EVERY

Change = Callable[[], None]


def source(owner: Any, name: str, old: str, new: str) -> Change:
    """The method or function with one piece of its source replaced."""

    def change() -> None:
        module = owner if isinstance(owner, ModuleType) else inspect.getmodule(owner)
        assert module is not None
        text = textwrap.dedent(inspect.getsource(getattr(owner, name)))
        if old not in text:
            raise LookupError(f"{name} has changed: bring this mutation up to date")
        namespace: dict[str, Any] = {}
        exec(text.replace(old, new), module.__dict__, namespace)
        original = getattr(owner, name)
        setattr(owner, name, namespace[name])
        if isinstance(owner, ModuleType):  # others have imported it by name
            for other in list(sys.modules.values()):
                if getattr(other, name, None) is original:
                    setattr(other, name, namespace[name])

    return change


def _learners_are_counted() -> None:
    original = engine.Engine.set_peers

    def set_peers(self: Any, voters: set[Any], learners: set[Any]) -> None:
        original(self, voters | learners, set())

    engine.Engine.set_peers = set_peers  # type: ignore[method-assign]


def _votes_in_memory() -> None:
    def store(self: Any, term: int, voted_for: str | None) -> None:
        self.exists, self.term, self.voted_for = True, term, voted_for

    votes.VoteFile.store = store  # type: ignore[method-assign]


def _leader_syncs_late() -> None:
    """The check alone is a second wall: a step always ends with a sync, so that goes too."""
    source(
        engine.Engine, "_SyncObj__getEntries", "if start > self.log.durable_index:", "if False:"
    )()
    source(host.RaftHost, "step", "self._journal.sync()", "self._sync_late()")()

    def sync_late(self: Any) -> None:
        leads = any(group.engine.is_leader for group in self._groups.values())
        self._late = leads and not getattr(self, "_late", False)
        if not self._late:
            self._journal.sync()

    vars(host)["RaftHost"]._sync_late = sync_late


def _segment_taken_as_it_is() -> None:
    original = recovery._rewrite

    def rewrite(path: Any, tail: Any) -> tuple[int, int]:
        if tail.kept_bytes == len(tail.data) and tail.torn_batch_offset is None:
            return tail.kept_bytes, tail.last_batch
        return original(path, tail)

    recovery._rewrite = rewrite


def _uploads_to_any_place() -> None:
    """Removes both checks of the tier's id, because either one stops the upload."""
    source(storing, "store", "stores.check(tier.tier_id, cluster_id)", "pass")()
    source(uploader.Uploader, "step", "self._stores.check(", "(")()


_Appending, _Commands = appending.Appending, proposing.Commands
_ReadIndex, _Elections = read_index.ReadIndex, elections.Elections
_Journal, _Membership = journal.Journal, reconfiguration.Membership

MUTATIONS: dict[str, Change] = {
    # durability
    "acknowledges before the sync": source(
        _Appending,
        "_queue_reply",
        "self._replies.append((node, reply))",
        "engine.send(node, reply)",
    ),
    "leader counts itself before its sync": _leader_syncs_late,
    "applies what is not durable here": source(
        _Commands,
        "submit_committed",
        "min(engine.commit_index, engine.log.durable_index)",
        "engine.commit_index",
    ),
    "vote file in memory only": _votes_in_memory,
    "folder not synced after a rename": source(
        durable, "replace_durably", "sync_directory(path.parent)", "pass"
    ),
    "new file not synced before its rename": source(
        durable, "replace_durably", "os.fsync(descriptor)", "pass"
    ),
    "journal not synced": source(
        journal.SegmentWriter, "write_batch", "os.fdatasync(self._descriptor)", "pass"
    ),
    "checksums not compared": source(
        segment,
        "decode_record",
        "if zlib.crc32(memoryview(data)[offset + _CRC.size : end], seed) != crc:",
        "if False:",
    ),
    "torn tail not cut": source(
        recovery,
        "_replay",
        "if not is_last or not is_torn(data, segment.header, item):",
        "if True:",
    ),
    "open segment not rewritten at a start": _segment_taken_as_it_is,
    "removal not recorded": source(
        _Journal,
        "truncate_from",
        'self._add(Kind.TRUNCATE, group, index, term_before, b"", log)',
        "pass",
    ),
    "failed sync tried again": source(
        journal.SegmentWriter,
        "write_batch",
        "os.fdatasync(self._descriptor)",
        "try:\n"
        "            os.fdatasync(self._descriptor)\n"
        "        except OSError:\n"
        "            pass",
    ),
    # reverts
    "revert: entries have no checksum": source(
        group_log.GroupLog, "has_conflicting_entry", "if not entry.checksum or", "if True or"
    ),
    "revert: a follower is not reminded": source(
        reverts.Reverts, "on_reminder", "if broken :=", "if broken := False and"
    ),
    # logs
    "removes what matches (S1)": source(
        _Appending,
        "_take_entries",
        "members_changed = False\n",
        "members_changed = False\n"
        "    if last_index > prev:\n"
        "        engine.log.truncate_from(prev + 1, engine.commit_index)\n"
        "        members_changed = engine.history.truncate_from(prev + 1)\n"
        "        last_index = prev\n",
    ),
    "keeps what contradicts the leader": source(
        _Appending, "_take_entries", "if engine.log.term_at(index) == term:", "if True:"
    ),
    "does not compare the entry before": source(
        _Appending,
        "on_append_entries",
        "elif engine.log.term_at(prev) != prev_term:",
        "elif False:",
    ),
    "commits what was not compared (S2)": source(
        _Appending,
        "on_append_entries",
        'min(message["commit_index"], match_index)',
        'min(message["commit_index"], engine.log.last_index)',
    ),
    "commits entries of older terms by counting": source(
        engine.Engine, "_SyncObj__getEntries", "self.log.term_at(start)", "self.current_term"
    ),
    "answers of an older term are counted (S6)": source(
        replication.Replication,
        "on_append_reply",
        'or message["term"] < engine.current_term or',
        "or",
    ),
    # votes
    "votes for a log that is behind": source(
        _Elections, "_is_up_to_date", "return theirs", "return True or theirs"
    ),
    "votes twice in a term": source(
        _Elections, "on_request_vote", "if engine.voted_for != node.id:", "if False:"
    ),
    "votes of an older term are counted": source(
        _Elections,
        "on_vote_granted",
        'if not engine.is_candidate or message["term"] != engine.current_term:',
        "if not engine.is_candidate:",
    ),
    "one vote is a majority": source(
        _Elections, "on_vote_granted", "if engine.is_majority(self._votes):", "if True:"
    ),
    # packs
    "follower takes entries without packs": source(
        _Appending, "_take_entries", "not self._holds_packs(", "not True and (lambda *_: True)("
    ),
    "leader appends without packs": source(
        _Commands, "_refusal", "return Refusal.PACKS_MISSING if missing else None", "return None"
    ),
    # small packs in their entries (cluster/packs/DESIGN.md)
    "state synced before the files of packs": source(
        store.StateStore, "_sync", "self.sync_files()", "pass"
    ),
    "packs not restored at a start": source(
        inline_packs, "restore_packs", "if known not in written and", "if False and"
    ),
    "packs restored only where the state names them": source(
        inline_packs,
        "_restore",
        "if not was_written",
        "if not named",
    ),
    "restored packs not synced": source(inline_packs, "restore_packs", "if written:", "if False:"),
    "a shared pack not synced": source(layout, "_link_durably", "fsync_file(temporary)", "pass"),
    "packs not synced before a switch": source(
        ApplyThread, "pause", "self._actions[group].sync()", "pass"
    ),
    "what is applied again counts as synced": source(
        inline_packs, "restore_packs", "if synced != applied:", "if synced < applied:"
    ),
    # reads
    "reads without asking the voters": source(
        _ReadIndex,
        "_begin_round",
        "self._requests, {engine.me}",
        "self._requests, {engine.me, *engine.other_voters}",
    ),
    "reads before the no-op is committed": source(
        _ReadIndex, "_begin_round", "or engine.commit_index < no_op_index", ""
    ),
    "reads confirmed by an older round": source(
        _ReadIndex, "on_leadership_pong", 'if number > message["round"]:', "if False:"
    ),
    "reads do not wait for the state": source(
        _ReadIndex, "_wait_until_applied", "if self._engine.applied_index >= index:", "if True:"
    ),
    "a new read joins a request that was sent before": source(
        _ReadIndex,
        "_ask_leader",
        "read_id = engine.rng.getrandbits(64)",
        "read_id = next(iter(self._sent), engine.rng.getrandbits(64))",
    ),
    "a partial read trusts a list that ends before its index": source(
        lacked_changes.UnappliedChanges,
        "add",
        "if up_to > self._listed_up_to:",
        "if up_to := 1 << 60:",
    ),
    "a list of changes replaces the list before it": source(
        lacked_changes.UnappliedChanges, "add", "{**self._last_change, **changes}", "changes"
    ),
    # members
    "two changes of members at once (S3)": source(
        _Membership,
        "why_denied",
        "if engine.history.current_index > engine.commit_index:",
        "if False:",
    ),
    "changes members before its no-op is committed": source(
        _Membership,
        "why_denied",
        "if engine.no_op_index is None or engine.commit_index < engine.no_op_index:",
        "if False:",
    ),
    "configuration from applied entries only (S3)": source(
        reconfiguration.Membership, "_read_unapplied", "if is_configuration(data):", "if False:"
    ),
    "learners are counted": _learners_are_counted,
    # snapshots
    "log cut beyond the durable state": source(
        snapshots.Snapshots,
        "compact",
        "limits = [kept, durable_index, engine.applied_index",
        "limits = [kept, engine.applied_index",
    ),
    "snapshot acknowledged before the switch (D5)": source(
        snapshots.Snapshots,
        "on_snapshot_offer",
        "self.client.offered(",
        'self.appending.acknowledge_to(node, message["index"])\n        self.client.offered(',
    ),
    "snapshot in place of committed entries (S2)": source(
        snapshots.Snapshots,
        "begin_install",
        "if engine.is_leader or engine.installing or index <= engine.commit_index:",
        "if engine.is_leader or engine.installing:",
    ),
    "entries handed over while the state is switched": source(
        _Commands, "submit_committed", "nothing = engine.installing or", "nothing ="
    ),
    "entries taken while the state is switched": source(
        _Appending, "on_append_entries", "if engine.installing:", "if False:"
    ),
    "switch without a record": source(
        staging.StagedSnapshot,
        "activate",
        'write_durably(self._folder / "SWITCH", self.manifest.SerializeToString())',
        "pass",
    ),
    "interrupted switch left as it is": source(
        staging, "finish_interrupted", "if not exists(record):", "if True:"
    ),
    "received state not compared": source(
        staging.StagedSnapshot,
        "verify",
        "if size != manifest.database_bytes or digest.digest() != manifest.database_digest:",
        "if False:",
    ),
    "log begun anew without a sync": source(
        _Journal, "restart_at", "    self.sync()\n", "    pass\n"
    ),
    # verdicts, exactly once
    "an unanswered forward counts as refused": source(
        _Commands, "abort_forwarded", "Outcome.UNKNOWN", "Outcome.NOT_APPLIED"
    ),
    "a timeout counts as refused": source(
        proposing.Attempt,
        "expire",
        "Outcome.UNKNOWN if self.sent else Outcome.NOT_APPLIED",
        "Outcome.NOT_APPLIED",
    ),
    "what a snapshot brought counts as refused": source(
        _Commands, "note_installed", "Outcome.UNKNOWN", "Outcome.NOT_APPLIED"
    ),
    "an answer behind its result counts as refused": source(
        _Commands, "_wait_for", "Outcome.UNKNOWN", "Outcome.NOT_APPLIED"
    ),
    "a new term refuses what is still open": source(
        _Commands,
        "note_applied",
        "if self._term_of(up_to_index) != term_before:\n        "
        "self._refuse_overtaken(self._term_of(up_to_index))",
        "self._refuse_overtaken(engine.current_term)",
    ),
    "a result by index, whatever the term": source(
        _Commands, "note_applied", "if term == self._term_of(index):", "if True:"
    ),
    "request ids are not remembered": source(
        apply, "_apply_once", "known = batch.result(command.request_id, scope)", "known = None"
    ),
    "members of a shared entry get each other's results": source(
        apply, "_apply_shared", "effects.append(applied)", "effects.insert(0, applied)"
    ),
    "the pack of a shared entry is not written": source(
        apply, "_apply_shared", "for pack in one.store)", "for pack in ())"
    ),
    "a start does not write the pack of a shared entry again": source(
        inline_packs,
        "_packs_of",
        "inline_packs_of(command)",
        "inline_packs_of(command) if command.HasField('transaction') else ()",
    ),
    "one clock is enough": source(
        _Commands, "_append", "self.log_time.entry_time_ms()", "engine.clock_ms()"
    ),
    "a rewind reopens the window of requests": source(
        apply, "_outside_window", "seen_ms < last.forgotten_ms", "False"
    ),
    "a rewind needs no majority's clocks": source(
        rewind, "rewind", "abs(entry_ms - to_ms) > CLOCKS_AGREE_MS", "False"
    ),
    "log time follows the leader's clock back": source(
        apply, "_advance", "max(position.log_time_ms, entry.time_ms)", "entry.time_ms"
    ),
}

_Evictor, _Loader, _Expiry = eviction.Evictor, loading.Loader, expiry.Expiry
_TIER = "tier "  # these are hunted in the schedules that have a tier

# The rules of cluster/tier/DESIGN.md.
MUTATIONS |= {
    "tier S1: Stored of any epoch": source(
        tier, "note_stored", "if tier.epoch != command.epoch:", "if False:"
    ),
    "tier S2: no copy is read back": source(
        tier_store.TierStore, "_put", "if is_intact(self, blob, copy):", "if True:"
    ),
    "tier S3: stored without the archive": source(
        stores.TierAndArchive, "_store", "if archive is None:", "if True:"
    ),
    "tier S4: uploads to any place": _uploads_to_any_place,
    "tier S4: evicts by any place": source(
        _Evictor, "_verify_in_tier", "await disk.check_threads.read(stores.check,", "(0,"
    ),
    "tier S5: a backlog without a limit": source(
        backlog_limit.BacklogLimit, "check", "if self._is_exceeded:", "if False:"
    ),
    "tier E1: evicts before the row is durable": source(
        _Evictor, "_evict", "await asyncio.to_thread(disk.sync_state)", "pass"
    ),
    "tier E2: evicts a pack of the journal": source(
        sweep.Sweeper, "release_unneeded", "digests - named.keys()", "digests"
    ),
    "tier E2: evicts a pack of a snapshot": source(
        sweep.Sweeper, "release_unneeded", " - self.sent(group)", ""
    ),
    "tier E3: evicts despite a lease": source(
        _Evictor, "_evict", " if not disk.leases.is_used(unit)", ""
    ),
    "tier E4: evicts without a look at the copy": source(
        _Evictor, "_verify_in_tier", "return is_sound or", "return True or"
    ),
    "tier L1: a loaded pack is not synced": source(
        _Loader, "_download", "fsync_paths(targets)", "pass"
    ),
    "tier L1: a loaded pack is not checked": source(
        blob_copies, "write_checked", "if digest.digest() != expected:", "if False:"
    ),
    "tier L2: a load grants no lease": source(
        _Loader, "_lease", "disk.leases.grant(load.units,", "disk.leases.grant((),"
    ),
    "tier L2: a lease outlives its state": source(
        cached_disk.Leases, "is_valid", " and granted_in == generation", ""
    ),
    "tier L3: a failed load tells of damage": source(
        stores,
        "redacting_errors",
        'BadCopy(f"{store} has no sound copy of it") from error',
        "error",
    ),
    "tier D1: deletes without marks": source(_Expiry, "run", 'store.mark(copy, "expired")', "None"),
    "tier D2: Release keeps the epoch": source(
        tier, "release", "SET epoch = epoch + 1", "SET epoch = epoch"
    ),
    "tier D3: no last look for other clusters": source(
        _Expiry, "run", "self._refuse_other_clusters()  # D3", "pass"
    ),
    "tier D4: deletes a file that has a row": source(
        _Expiry, "run", "set(release(batch)).intersection(batch)", "(release(batch), batch)[1]"
    ),
    "tier Release: removes the row of a needed file": source(
        tier, "release", "if may_release(", "if True or may_release("
    ),
}

_REPAIR = "repair: "  # these are hunted in the schedules that have damaged states

# The rules of cluster/repair/DESIGN.md.
MUTATIONS |= {
    "repair: the log is always erased": source(
        staging, "finish_interrupted", "if known != manifest.term:", "if True:"
    ),
    "repair: the log is always kept": source(
        staging, "finish_interrupted", "if known != manifest.term:", "if False:"
    ),
    "repair: a snapshot before the log is accepted": source(
        group_log, "prepare_for_repair", "return False", "pass"
    ),
    "repair: the term is not raised": source(
        group_log, "prepare_for_repair", "votes.store(term, None)", "pass"
    ),
    "repair: a damaged replica never campaigns": source(
        _Elections, "_campaigns_at", "if own is None or", "if self.is_reluctant or own is None or"
    ),
    "repair: a damaged replica campaigns at once": source(
        _Elections, "_may_lead", " and not self.is_reluctant", ""
    ),
    "repair: a damaged replica does not vote": source(
        _Elections, "on_request_vote", "if engine.is_leader or", "if self.is_reluctant or"
    ),
}

_UNITS = "tests/unit/cluster/tier/"
# Mutants that schedules cannot reach, or reach only through an imitation, each with a test of the
# real code that fails with it.
FAILING_TESTS = {
    "a list of changes replaces the list before it": (
        "tests/unit/cluster/raft/test_group_reads.py"
        "::test_partial_read_on_a_lagging_replica_reports_what_its_missing_entries_change"
    ),
    "tier S4: evicts by any place": (
        f"{_UNITS}test_eviction.py::test_nothing_is_evicted_while_the_tier_is_not_mounted"
    ),
    "tier S5: a backlog without a limit": (
        "tests/edge/writes/test_backlog_limit.py"
        "::test_pushes_and_lfs_uploads_are_refused_while_the_storage_tier_backlog_is_at_its_limit"
    ),
    "tier E2: evicts a pack of a snapshot": (
        f"{_UNITS}test_eviction.py::test_pack_needed_by_the_log_or_a_snapshot_is_not_evicted"
    ),
    "tier L1: a loaded pack is not checked": (
        f"{_UNITS}test_loading.py"
        "::test_damaged_tier_copy_is_not_served_and_is_healed_from_the_backup[other bytes]"
    ),
    "tier L2: a load grants no lease": (
        f"{_UNITS}test_loading.py::test_lease_prevents_eviction_until_it_expires"
    ),
    "tier L2: a lease outlives its state": (
        f"{_UNITS}test_loading.py::test_installing_a_snapshot_revokes_leases"
    ),
    "tier L3: a failed load tells of damage": (
        f"{_UNITS}test_loading.py::test_a_failed_load_names_its_cause_and_leaves_nothing"
    ),
    "tier D3: no last look for other clusters": (
        f"{_UNITS}test_expiry.py"
        "::test_restored_cluster_that_registers_during_an_expiry_stops_the_deletion"
    ),
}

# Not found in 400 schedules each, and not expected of them. A stream keeps its order, so an answer
# of an older term overtakes nothing: the same replica has to lead twice within one delay, or a vote
# split among five to meet a second campaign. An older round counts too much among five only. And a
# state is switched within milliseconds, in which a new leader whose log reaches back would have to
# speak. Packs are synced every second, within which a snapshot, or two power cuts, would have to
# come. An answer comes behind its result only when a connection is lost between the two. Unit tests
# pin these (test_group_replication.py, _elections, _reads, _snapshots, _proposals,
# test_inline_packs.py).
NARROW = (
    "answers of an older term are counted (S6)",
    "votes of an older term are counted",
    "reads confirmed by an older round",
    "entries handed over while the state is switched",
    "entries taken while the state is switched",
    "packs not synced before a switch",
    "an answer behind its result counts as refused",
    "what is applied again counts as synced",
    *(name for name in FAILING_TESTS if " D3" not in name),
)


def apply_mutation(name: str) -> None:
    """Changes the product in this process, for good."""
    MUTATIONS[name]()


@dataclasses.dataclass(frozen=True, slots=True)
class Catch:
    """How a mutant was found out."""

    name: str
    schedules: int  # until the first violation, at most
    seed: int | None
    violation: str
    seconds: float


def hunt(name: str, *, first: int, seeds: int, processes: int) -> Catch:
    """Runs schedules against one mutant until a schedule breaks a rule.

    Raises RuntimeError if schedules failed only with other exceptions, or if that schedule also
    fails without the mutant. Neither shows that the rules detect it.
    """
    from simulation.run import run_in_processes

    step = TIER_EVERY if name.startswith(_TIER) else 1
    chosen = range(first * step, (first + seeds) * step, step)
    if name.startswith(_REPAIR):
        chosen = range(first * 10 + REPAIR_DIGIT, (first + seeds) * 10, 10)
    if name.startswith("revert: "):
        chosen = range(first * 10 + REVERT_DIGIT, (first + seeds) * 10, 10)
    total = run_in_processes(chosen, processes=processes, mutation=name)
    if -1 in total.failed:  # no schedule's: the mutation has nothing to change, or Python ended
        raise RuntimeError(f"{name}: {total.failed[-1]}")
    if total.broke_rule:
        seed = min(total.broke_rule)
        if failed := run_in_processes([seed], processes=1).failed:
            raise RuntimeError(f"{name}: seed {seed} also fails without the mutant: {failed}")
        return Catch(name, total.schedules, seed, total.failed[seed], total.seconds)
    if total.failed:
        seed = min(total.failed)
        raise RuntimeError(f"{name}: seed {seed} broke no rule, but raised {total.failed[seed]}")
    return Catch(name, total.schedules, None, "", total.seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="pieces of names; all mutants without")
    parser.add_argument("--seeds", type=int, default=400, help="schedules for each, at most")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args()
    survivors = 0
    for name in MUTATIONS:
        if arguments.names and not any(piece in name for piece in arguments.names):
            continue
        started = time.monotonic()
        catch = hunt(
            name, first=arguments.first, seeds=arguments.seeds, processes=arguments.processes
        )
        survivors += catch.seed is None
        told = f"seed {catch.seed}: {catch.violation}" if catch.violation else "SURVIVED"
        print(
            f"{name:48} {catch.schedules:4} schedules {time.monotonic() - started:6.1f} s  "
            f"{told[:150]}",
            flush=True,
        )
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
