"""A rule's earlier versions come from stored records, and from the summary only for old rows."""

from support.state.state_log import Machine

from quorepo.cluster.state.machine.erasure import HISTORY_KEPT_MS_MIN
from quorepo.cluster.state.machine.history_details import rule_versions
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.v1.rule_pb2 import Rule

LAX, STRICT = Rule(require_signatures=True, pushers=["ada"]), Rule(require_signatures=True)


def set_rule(directory, rule, summary):
    policy = {"kind": "rule", "scope": "/", "name": "main", "summary": summary}
    directory.apply(ChangeAccess(set_policy={**policy, "record": rule.SerializeToString()}))


def versions(directory):
    return [rule for _, rule in rule_versions(directory.connection, "/", "main")]


def kinds(directory):
    return [kind for (kind,) in directory.connection.execute("SELECT kind FROM policies")]


def test_branch_rule_history_is_parsed_from_summary_text_only_below_feature_level_14():
    with Machine(0) as directory:
        directory.apply(log_pb2.RaiseLevel(level=13))
        set_rule(directory, LAX, 'pushers: "ada" require_signatures: true')
        assert kinds(directory) == ["rule"]
        directory.apply(log_pb2.RaiseLevel(level=14))
        set_rule(directory, Rule(), "")
        set_rule(directory, STRICT, "commits must be signed")
        assert versions(directory) == [STRICT, Rule(), LAX]


def test_history_truncation_deletes_old_versions_of_a_branch_rule():
    with Machine(0) as directory:
        directory.apply(log_pb2.RaiseLevel(level=14))
        set_rule(directory, LAX, "first")
        directory.log.now_ms += 2 * HISTORY_KEPT_MS_MIN
        set_rule(directory, STRICT, "second")
        newest_ms, _ = next(rule_versions(directory.connection, "/", "main"))
        directory.apply(log_pb2.CutHistory(before_ms=newest_ms))
        assert versions(directory) == [STRICT]
        assert sorted(kinds(directory)) == ["rule", "rule version"]
