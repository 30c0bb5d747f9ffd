"""Nodes compare the meaning of their settings, not the spelling."""

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.config.shared_keys import value_digest
from quorepo.rpc.edge.config_watch import FsckRules


def test_digest_of_a_config_value_ignores_order_duplicates_and_number_format():
    assert value_digest(("a", "b")) == value_digest(("b", "a", "a")) != value_digest(("ab",))
    assert value_digest({"a": 1, "b": 2}) == value_digest({"b": 2, "a": 1})
    written = StorageSection(prune_grace_s=1_209_600)
    assert value_digest(written.prune_grace_s) == value_digest(StorageSection().prune_grace_s)


def test_key_files_are_compared_by_content(tmp_path):
    for name, content in {"a": "key", "b": "key\n", "c": "other"}.items():
        (tmp_path / name).write_text(content)
    a, b, c = (value_digest(tmp_path / name) for name in "abc")
    assert a == b != c


def test_reloaded_fsck_rules_agree_with_those_of_a_restarted_node():
    changed = GitSection(fsck={"*": {"badTimezone": "error"}})
    rules = FsckRules(GitSection())
    assert rules.digest != FsckRules(changed).digest
    rules.take(changed)
    assert rules.digest == FsckRules(changed).digest
