"""Seeds that are run every time.

Some found a fault of the product; the others found faults of the simulator's own rules and shapes
of schedules that come close to one. A seed means a schedule only together with the code here and in
the product; when that changes, its story changes too. So each entry tells what it showed when it
was put here, a fault of the product is pinned by a unit test besides, and mutants (mutations.py)
are the standing proof that schedules find what they should. Only a seed that ends in 0 has a tier.
"""

REGRESSIONS: dict[int, str] = {
    14: "a learner that knows only founders has to answer a leader that came later: the way back "
    "to a guest's stream (peer transport, `_admit`)",
    38: "a lost disk that is still counted, while another voter is demoted: the operator's rules",
    53: "compaction while an answer is lost on its way: the leader knows less than the follower "
    "has, and its log no longer reaches back",
    107: "an answer that leaves while an earlier process's torn file is still in the folder",
    136: "commits what was not compared (S2): the seed that found that mutant",
    575: "a move of a quiet group, torn by a full disk: the next start removed segments that still "
    "held acknowledged entries "
    "(test_all_entries_survive_a_torn_write_while_compaction_moves_them_to_a_new_segment)",
    20261124001006: "a learner without anything became a voter: it was few entries behind, and a "
    "whole state (test_learner_that_needs_a_snapshot_is_not_promoted)",
    20261124012027: "a request that a fault had planned came after the end, and was open when all "
    "answers were judged: the simulator's own fault",
    1795541846116: "a vote file renamed by a process that was killed before it synced the "
    "folder, read by the next one, and taken back by a power cut: "
    "test_vote_left_unsynced_by_a_killed_process_is_synced_before_use",
    1795544476306: "a write refused for want of its pack was asked for again after the last write,"
    " and a member that still fetched that pack passed for stuck: the simulator's own fault, in "
    "its client (the product brings the pack to the leader first) and in its judge",
    631757726231: "a lost disk was forgotten when a node that lagged behind was asked for a "
    "removal, and a living voter was removed in its place: the operator's rules",
    136317869789: "a pack was retired after a start, and the next power cut took the state back to "
    "when it was named: the simulator's own fault, whose state was not durable once opened",
    880141630145: "a leader dated entries by its own clock alone, which was ahead: the only voter "
    "that it had heard was demoted "
    "(test_leader_clock_jump_does_not_move_log_time_when_the_only_other_voter_was_never_heard)",
    453327890061: "a leader that had stood still heard first of the term after its own, whose "
    "leader lacked what a later one had committed: it may remove that (the simulator's own rule)",
    1799158160786: "a reverted leader's uncommitted entries hid that it had forgotten later ones, "
    "so it neither stopped nor caught up "
    "(test_reverted_replica_that_lost_a_committed_entry_stops_although_its_log_is_longer)",
    953321182892: "a restart that an earlier repair had planned brought back the sound replica "
    "that the last resort's scene keeps down: the simulator's own fault",
    239: "compaction and a leader that begins to probe again",
    1620: "a learner with 500 entries to catch up missed its deadline, because fetches of packs "
    "stayed slow and unreliable after the faults had ended: a bug of the simulator",
}
