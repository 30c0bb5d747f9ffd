"""A restore's plan is refused only if the node's refusal is certain, and names what is unchecked.

The client is a stub. `edge/cli/restore/` compares the predictions with a node's answers.
"""

from types import SimpleNamespace
from unittest import mock

import pytest

from quorepo import errors
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.restore.live_access import LiveAccess
from quorepo.rpc.cli.restore.refusals import ELSEWHERE, OVERRIDE, Refusals
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.storage.errors import RENAMED_TO
from quorepo.storage.limits import StorageLimits
from quorepo.types import RefChange, Rule

MAIN, TRUNK = b"refs/heads/main", b"refs/heads/trunk"
OLD, NEW = "1" * 40, "2" * 40
APP, COPY = "team/app", "team/copy"
OTHERS = ("@maintainers",)


def rule(pattern="*", path="team/", **fields):
    sizes = {"max_file_bytes": 0, "max_push_bytes": 0, "max_repository_bytes": 0}
    unset = {"no_force": False, "no_delete": False, "pushers": (), **sizes}
    return Rule(path=path, ref_pattern=pattern, **unset | fields)


def change(name=MAIN, old=OLD, new=NEW):
    return RefChange(name=name, old_oid=old, new_oid=new)


def plan_of(path, live, changes, *, head=MAIN, detached="", refs=(MAIN, TRUNK), fetch_bytes=0):
    """Plans the restore of `APP`, which had that HEAD and those refs in the backup."""
    former = SimpleNamespace(
        path=APP,
        row=SimpleNamespace(repository_id="app", head=head, description="", read_only=False),
        head=detached.encode() or head,
        detached_head=detached,
        refs=lambda: dict.fromkeys(refs, NEW),
    )
    pack = SimpleNamespace(pack_bytes=fetch_bytes, index_bytes=0, digest=bytes(32))
    sources = [SimpleNamespace(pack=pack)] if fetch_bytes else []
    return Plan(former, path, live, list(changes), set(), sources)


def rollback(*changes, live_head=MAIN, **archived):
    return plan_of(APP, SimpleNamespace(head=live_head, detached_head_oid=""), changes, **archived)


def copy(path=COPY, **archived):
    return plan_of(path, None, [change(old="")], **archived)


def cluster(*rules, roles=None, admin_of=(), unlisted=(), override=False):
    """Returns the `Refusals` of `ann`, who by default writes everywhere.

    `roles` gives her role by path; a signed token learns none. She may not list the rules of the
    paths in `unlisted`. Each path holds one repository, of 100 bytes.
    """

    def check(_, path):
        if roles is not None and path not in roles:
            raise errors.PermissionDenied("no role")
        return SimpleNamespace(role="write" if roles is None else roles[path])

    def grants(path):
        if path not in admin_of:
            raise errors.PermissionDenied("no admin")
        return []

    def rules_of(path):
        if path in unlisted:
            raise errors.PermissionDenied("no reader")
        return [one for one in rules if path.startswith(one.path)]

    client = mock.Mock()
    client.access.caller.return_value = SimpleNamespace(actor="ann", groups=())
    client.access.check, client.access.list, client.rules.list = check, grants, rules_of
    client.rules.usage.return_value = SimpleNamespace(repositories=1, total_bytes=100)
    client.repositories.get.side_effect = errors.NotFound("no such repository")
    client.repositories.list.return_value = client.mirrors.list.return_value = []
    client.commits.is_ancestor.return_value = True
    return Refusals(client, LiveAccess(client), override)


def cautions(refusals, plan):
    refusals.check(plan)
    return plan.cautions


def next_step(refusals, plan, cause):
    """Returns the advice of the refusal, which must have this cause."""
    with pytest.raises(Failure, match=cause) as refused:
        refusals.check(plan)
    return refused.value.next_step


def unchecked(fields, pattern="*"):
    return [f"not checked: {fields} of rule {pattern!r} on 'team/'"] if fields else []


def test_reader_is_refused_unless_the_restore_has_nothing_to_do():
    assert cautions(cluster(roles={APP: "read"}), rollback()) == []
    for plan in (rollback(change()), copy()):
        assert next_step(cluster(roles={APP: "read"}), plan, "needs the role 'write'")


def test_override_of_rules_is_refused_for_the_admin_of_a_folder():
    refusals = cluster(admin_of=["team/"], override=True)
    assert next_step(refusals, rollback(change()), "only an admin of '/' may override")


def test_fast_forward_by_a_listed_pusher_leaves_nothing_unchecked():
    assert cautions(cluster(rule(pushers=("ann",), no_force=True)), rollback(change())) == []


def test_caller_without_any_role_is_refused_only_once_an_earlier_plan_has_identified_it():
    writer = cluster(rule(pushers=OTHERS), roles={"own/copy": "write"})
    assert cautions(writer, copy("own/copy")) == []
    assert next_step(writer, copy(), "needs the role 'write'")


def test_signed_token_is_told_that_its_right_and_the_pushers_are_not_checked():
    signed = cluster(rule(pushers=OTHERS), rule("main", no_delete=True), roles={})
    assert cautions(signed, copy()) == [
        f"not checked: whether this token may write to {COPY!r}",
        *unchecked("pushers"),
    ]


def test_root_admin_whose_role_cannot_be_looked_up_gets_no_caution():
    assert cautions(cluster(roles={}, admin_of=["/"]), copy()) == []


@pytest.mark.parametrize(
    ("caller", "is_refused"),
    [
        ({}, True),
        ({"admin_of": ["team/"]}, False),
        ({"admin_of": ["other/renamed"]}, False),
        ({"roles": {}}, False),
    ],
    ids=["writer", "admin of the folder", "admin of the renamed repository", "signed token"],
)
def test_copy_to_a_former_path_is_refused_only_for_a_caller_known_to_be_no_admin(
    caller, is_refused
):
    refusals = cluster(**caller)
    moved = errors.NotFound("renamed", metadata={RENAMED_TO: "other/renamed"})
    refusals.client.repositories.get.side_effect = moved
    if is_refused:
        assert next_step(refusals, copy(), "former path of 'other/renamed'")
    else:
        assert "will get the copy" in cautions(refusals, copy())[-1]


@pytest.mark.parametrize(
    ("direction", "ref", "is_refused"),
    [("pull", MAIN, True), ("pull", TRUNK, False), ("push", MAIN, False)],
)
def test_rollback_is_refused_only_for_the_refs_of_a_pull_mirror(direction, ref, is_refused):
    refusals, plan = cluster(), rollback(change(ref))
    mirror = SimpleNamespace(direction=direction, refs=["main"], url="the forge")
    refusals.client.mirrors.list.return_value = [mirror]
    if is_refused:
        assert "--as" in next_step(refusals, plan, "belongs to the pull mirror of the forge")
    else:
        assert cautions(refusals, plan) == []


def test_rollback_of_more_refs_than_the_default_limit_gets_a_caution():
    changes = [change()] * StorageLimits().refs_per_transaction_max
    assert cautions(cluster(), rollback(*changes)) == []
    [caution] = cautions(cluster(), rollback(*changes, change()))
    assert "refs_per_transaction_max" in caution


def test_rule_of_the_original_repository_binds_a_rollback_and_no_copy():
    refusals = cluster(rule(path=APP, pushers=OTHERS), unlisted=["team/"])
    assert next_step(refusals, rollback(change()), "only @maintainers can push") == OVERRIDE
    assert cautions(refusals, copy()) == []


@pytest.mark.parametrize(
    ("folder", "unlisted"),
    [("other/", ["other/"]), ("team/", ["team/", APP])],
    ids=["the original is in another folder", "the original's rules are hidden too"],
)
def test_copy_into_a_folder_whose_rules_cannot_be_listed_gets_a_caution(folder, unlisted):
    told = cautions(cluster(unlisted=unlisted), copy(f"{folder}copy"))
    assert told == [f"not checked: rules on {folder!r} that you may not list"]


@pytest.mark.parametrize(("path", "unlisted"), [("other/", []), ("team/", ["team/"])])
def test_copy_is_bound_by_a_folders_rule_that_is_listed_there_or_at_the_original(path, unlisted):
    refusals = cluster(rule(path=path, pushers=OTHERS), unlisted=unlisted)
    step = next_step(refusals, copy(f"{path}copy"), "only @maintainers can push")
    assert "a path outside the rule" in step


@pytest.mark.parametrize(
    ("fields", "plan", "named"),
    [
        ({"max_file_bytes": 1}, lambda: rollback(change()), "max_file_bytes"),
        ({"max_file_bytes": 1}, lambda: rollback(change(new="")), ""),
        ({"max_push_bytes": 10}, lambda: copy(fetch_bytes=10), ""),
        ({"max_push_bytes": 10}, lambda: copy(fetch_bytes=11), "max_push_bytes"),
        ({"max_repository_bytes": 10}, lambda: copy(fetch_bytes=10), ""),
        ({"max_repository_bytes": 10}, lambda: copy(fetch_bytes=11), "max_repository_bytes"),
        ({"max_repository_bytes": 10}, lambda: rollback(change()), ""),
        (
            {"max_repository_bytes": 100},
            lambda: rollback(change(), fetch_bytes=1),
            "max_repository_bytes",
        ),
        ({"max_total_bytes": 110}, lambda: copy(fetch_bytes=10), ""),
        ({"max_total_bytes": 110}, lambda: copy(fetch_bytes=11), "max_total_bytes"),
        ({"max_total_bytes": 10}, copy, ""),
    ],
)
def test_size_limit_is_named_as_not_checked_only_if_the_restore_may_exceed_it(fields, plan, named):
    assert cautions(cluster(rule(**fields)), plan()) == unchecked(named)


@pytest.mark.parametrize(
    ("fields", "old", "named"),
    [({"no_force": True}, OLD, "no_force"), ({"no_force": True}, "", ""), ({}, OLD, "")],
    ids=["no_force", "a new ref", "another rule"],
)
def test_commit_that_only_the_backup_has_leaves_no_force_unchecked(fields, old, named):
    refusals = cluster(rule(no_delete=True, **fields))
    refusals.client.commits.is_ancestor.side_effect = errors.NotFound("no such commit")
    assert cautions(refusals, rollback(change(old=old))) == unchecked(named)


@pytest.mark.parametrize(("new", "cause"), [("", "deletion"), (NEW, "non-fast-forward")])
def test_rollback_that_loses_commits_is_refused_only_for_the_refs_under_no_force(new, cause):
    refusals = cluster(rule("main", no_force=True), admin_of=["/"])
    refusals.client.commits.is_ancestor.return_value = False
    assert next_step(refusals, rollback(change(new=new)), cause) == OVERRIDE
    assert cautions(refusals, rollback(change(TRUNK, new=new))) == []


@pytest.mark.parametrize("is_rollback", [True, False])
def test_root_admin_passes_protections_but_no_size_limit_and_only_a_rollback_overrides(is_rollback):
    protection = rule(pushers=OTHERS, require_signatures=True, max_file_bytes=1)
    refusals = cluster(protection, rule("main", max_push_bytes=1), admin_of=["/"], override=True)
    plan = rollback(change()) if is_rollback else copy()

    assert cautions(refusals, plan) == unchecked("max_file_bytes")
    assert plan.overrides_rules == is_rollback
    assert plan.notes == ["overrides rule '*' on 'team/'"] * is_rollback


@pytest.mark.parametrize("pattern", ["HEAD", "trunk", ":default"])
def test_switch_of_head_needs_a_pusher_of_head_and_of_the_branch_that_it_leaves(pattern):
    refusals, plan = cluster(rule(pattern, pushers=OTHERS)), rollback(live_head=TRUNK)
    assert "make 'refs/heads/main' the default" in next_step(refusals, plan, "'HEAD': update by")


def test_rule_on_head_does_not_bind_a_restore_that_leaves_head_alone():
    refusals = cluster(rule("HEAD", pushers=OTHERS))
    assert cautions(refusals, rollback(change())) == cautions(refusals, copy()) == []


def test_switch_of_head_is_not_bound_by_the_rule_of_the_branch_that_it_goes_to():
    assert cautions(cluster(rule("main", pushers=OTHERS)), rollback(live_head=TRUNK)) == []


def test_switch_of_head_leaves_protected_files_unchecked():
    told = cautions(cluster(rule(protected_files=("/ci.yml",))), rollback(live_head=TRUNK))
    assert told == unchecked("for HEAD, protected_files")


@pytest.mark.parametrize("restore", [rollback, copy])
def test_detached_head_is_refused_only_under_a_rule_that_checks_its_commits(restore):
    refusals = cluster(rule("main", no_force=True))
    assert next_step(refusals, restore(detached=NEW), "detaching") == ELSEWHERE
    assert cautions(cluster(rule("main", no_delete=True)), restore(detached=NEW)) == []


def test_copy_with_a_detached_head_switches_no_default_branch():
    assert cautions(cluster(rule(":default", no_delete=True)), copy(detached=NEW)) == []


@pytest.mark.parametrize(("ref", "is_refused"), [(TRUNK, True), (MAIN, False)])
def test_default_branch_rule_covers_the_live_default_branch_in_a_rollback(ref, is_refused):
    refusals = cluster(rule(":default", no_delete=True), admin_of=["team/"])
    plan = rollback(change(ref, new=""), live_head=TRUNK)
    if is_refused:
        assert next_step(refusals, plan, "deletion") == OVERRIDE
    else:
        assert cautions(refusals, plan) == []


@pytest.mark.parametrize(
    ("fields", "live_head", "refs", "is_refused"),
    [
        pytest.param({"no_delete": True}, TRUNK, [TRUNK], True, id="from a branch"),
        pytest.param({"no_delete": True}, b"", [MAIN], True, id="from a detached HEAD"),
        pytest.param({"no_delete": True}, TRUNK, [MAIN], False, id="from no commit"),
        pytest.param({"max_file_bytes": 1}, TRUNK, [MAIN], True, id="to unchecked commits"),
        pytest.param({"max_file_bytes": 1}, TRUNK, [], False, id="to no commit"),
    ],
)
def test_switch_of_the_default_branch_needs_the_rules_admin_if_it_evades_the_rule(
    fields, live_head, refs, is_refused
):
    default, plan = rule(":default", **fields), rollback(live_head=live_head, refs=refs)
    assert cautions(cluster(default, admin_of=["team/"]), plan) == []
    if is_refused:
        assert "admin of 'team/'" in next_step(cluster(default), plan, "another default branch")
    else:
        assert cautions(cluster(default), plan) == []


def test_only_new_repositories_count_against_the_quota():
    refusals = cluster(rule(max_repositories=2))

    def check_those_that_exist():
        refusals.check(rollback(change()))
        with mock.patch.object(refusals.client.repositories, "list", return_value=["unfinished"]):
            refusals.check(copy("team/resumed"))

    check_those_that_exist()
    refusals.check(copy())
    assert next_step(refusals, copy("team/third"), "2 of 2 would exist") == ELSEWHERE
    check_those_that_exist()


def test_copy_under_no_quota_needs_no_right_to_read_the_folders_usage_or_listing():
    refusals = cluster(rule(no_delete=True))
    denied = errors.PermissionDenied("no reader")
    refusals.client.rules.usage.side_effect = refusals.client.repositories.list.side_effect = denied
    assert cautions(refusals, copy()) == []
