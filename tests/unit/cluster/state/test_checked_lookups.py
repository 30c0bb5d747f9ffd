"""After damage to any row or index entry, a lookup or a command is right or raises DamagedState."""

import contextlib
import dataclasses
import itertools
import sqlite3
import struct
from collections.abc import Iterator

import pytest
from support.state.lfs_files import adding, oid_of
from support.state.state_log import (
    START_MS,
    Machine,
    pack,
    pruning,
    replacement,
    request_id,
    transaction,
    update,
)

from quorepo.cluster.state.database import finding_damage
from quorepo.cluster.state.lookups import (
    by_key,
    callers,
    creators,
    eviction,
    forks,
    history,
    members,
    mirrors,
    moments,
    paths,
    purges,
    restrictions,
    undo,
)
from quorepo.cluster.state.machine import chosen_refs
from quorepo.cluster.state.machine.apply import apply_entry
from quorepo.cluster.state.machine.lookups import (
    access,
    expiries,
    folder_moves,
    lfs,
    locks,
    pack_table,
    tier,
)
from quorepo.cluster.state.machine.schema import local_indexes
from quorepo.cluster.state.rows import KnownPacks
from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.tables import tables_in
from quorepo.cluster.state.sums.writer import SumsWriter
from quorepo.internal.v1 import log_pb2 as log
from quorepo.internal.v1.access_pb2 import ChangeAccess, FolderMove
from quorepo.storage.errors import DamagedState

PAGE_BYTES = 4096
MAIN = b"refs/heads/main"
TOKEN, JOIN = b"t" * 32, b"j" * 32
LATER_MS = 2 * START_MS
FILE = oid_of(b"file")


def credential(user, digest):
    return {"user": user, "kind": "token", "digest": digest}


def policy(kind, scope, name, record):
    return ChangeAccess(set_policy={"kind": kind, "scope": scope, "name": name, "record": record})


def push(new, repository_id="app", name=MAIN):
    change = update(name, new, any_old=True)
    return transaction(change, packs=[pack(new)], repository_id=repository_id)


def removable(state):
    """Decides about a replaced pack as the sweep does."""
    digests = {pack(1).digest} - pack_table.kept_removed_packs(state, 0, 0)
    pack_table.check_removals(state, list(digests))
    return digests


def patch_of_view(state):
    row = by_key.repository_in(state, "new")
    known = KnownPacks(dataclasses.replace(row, counter=1), 1, ())
    changes = by_key.changes_in(state, "new", (1, 1), 1, 100, known)
    return changes.refs, [one for one in changes.packs if one.added_counter > 1]


def confirmed_evictions(state):
    return [key for key in ("app", "cached") if eviction.is_evicted(state, key)]


MOVE = {"source": "team/", "target": "new/", "stage": "STAGE_MOVING"}
DIRECTORY = [
    log.RaiseLevel(level=14),
    log.RegisterNode(name="n1", replica_id="n1@1"),
    log.SetNodeDraining(node="n1", draining=True),
    log.AddJoinToken(token_digest=JOIN, expires_ms=LATER_MS),
    log.BeginMembershipChange(kind="MEMBERSHIP_KIND_REMOVE", node="n2", replica_id="n2@1"),
    log.ReservePath(path="old", repository_id="app", group=1),
    log.RenamePath(path="old", new_path="team/app", repository_id="app"),
    log.ReservePath(path="gone", repository_id="gone", group=1, tombstone=3),
    ChangeAccess(add_user={"token": credential("ann", b"a" * 32), "role": "admin"}),
    ChangeAccess(add_user={"token": credential("bob", TOKEN), "role": "read"}),
    ChangeAccess(set_group_member={"user": "bob", "group": "@dev", "is_member": True}),
    ChangeAccess(set_grant={"subject": "bob", "scope": "app", "role": "none"}),
    ChangeAccess(set_grant={"subject": "bob", "scope": "gone", "role": "write"}),
    log.ReleasePath(path="gone", repository_id="gone"),
    policy("rule", "app", "main", b"\x08\x01"),
    policy("mirror", "app", "pull", b'{"is_sealed":true}'),
    ChangeAccess(set_issuer={"name": "ci", "record": b"keys"}),
    ChangeAccess(revoke_issued={"issuer": "ci", "sub": "job"}),
    ChangeAccess(set_signing_key={"key": b"secret"}),
    ChangeAccess(set_grant={"subject": "ann", "scope": "app", "role": "admin", "of_creator": True}),
    policy("sign-out", "/", "session", b"\1"),
    policy("folder move", "team/", "", FolderMove(**MOVE).SerializeToString()),
]
DIRECTORY_LOOKUPS = [
    (folder_moves.unfinished_moves,),
    (access.usable_credentials, "token", TOKEN),
    (access.credentials_of, "bob"),
    (access.owner_of, TOKEN),
    (access.user, "bob"),
    (access.groups_of, "bob"),
    (access.grants_on, ("bob", "@dev"), ("/", "app")),
    (access.admins_on, ("/",)),
    (access.paths_of, "app"),
    (access.policies_on, "rule", ("/", "app")),
    (access.publications, ("app",), 0),
    (access.issuer, "ci"),
    (access.issuers,),
    (access.revocations, "ci", "job"),
    (access.signing_key,),
    (by_key.path_in, "team/app"),
    (by_key.result_in, request_id(1_000_006), None),
    (callers.ended_grants, ("bob",), "gone"),
    (callers.sign_outs, "session"),
    (creators.suspended_grants, ("app", "team/")),
    (members.checked_level,),
    (members.desired_members,),
    (members.join_tokens,),
    (mirrors.any_sealed,),
    (mirrors.mirrors_of, "app"),
    (mirrors.other_settings, "app", "pull"),
    (paths.renamed_from, "old"),
    (restrictions.exclusions_on, ["app"]),
]
DIRECTORY_COMMANDS = [
    log.ReservePath(path="team/app", repository_id="other", group=1),
    log.ReservePath(path="gone", repository_id="gone", group=1, tombstone=2),
    log.ReleasePath(path="team/app", repository_id="app"),
    log.UseJoinToken(token_digest=JOIN, node="n3", replica_id="n3@1"),
    log.BeginMembershipChange(kind="MEMBERSHIP_KIND_REMOVE", node="n1", replica_id="n1@1"),
    ChangeAccess(disable_user={"user": "bob", "disabled": True}),
    ChangeAccess(remove_user={"user": "bob"}),
    ChangeAccess(remove_credential={"user": "bob", "kind": "token", "id": TOKEN[:8]}),
    ChangeAccess(set_group_member={"user": "bob", "group": "@dev"}),
    ChangeAccess(set_grant={"subject": "bob", "scope": "app"}),
    ChangeAccess(revoke_below={"subject": "bob", "scope": "/"}),
    ChangeAccess(revoke_below={"subject": "bob", "scope": "/", "only": ["/", "app"]}),
    ChangeAccess(set_issuer={"name": "ci"}),
    policy("rule", "app", "main", b""),
    ChangeAccess(
        set_grant={"subject": "bob", "scope": "app"},
        only_if={"move": MOVE, "source_is_empty": True},
    ),
]

STORAGE = [
    log.EnableTier(tier_id=b"tier"),
    push(1),
    push(2),
    log.Stored(tier_id=b"tier", epoch=1, names=[pack(1).digest, pack(2).digest]),
    replacement([1], [3], repository_id="app"),
    adding(b"file", repository_id="app"),
    log.LockLfsPath(repository_id="app", path="big.bin"),
    log.SetEnd(repository_id="app", end={"in_ms": 1}),
    push(4, "new"),
    push(5, "new", b"refs/tags/v1"),
    push(6, "gone"),
    log.DeleteRepository(repository_id="gone", retention_ms=10**9, path="gone"),
    log.ForkRepository(repository_id="cached", source_id="app"),
    log.DeleteRepository(repository_id="cached", evict=True),
]
STORAGE_LOOKUPS = [
    (by_key.snapshot_in, "app", 1),
    (by_key.refs_in, "new", b"refs/tags/"),
    (chosen_refs.matching, "app", log.SomeRefs(globs=["refs/*"])),
    (patch_of_view,),
    (removable,),
    (confirmed_evictions,),
    (eviction.unshared_files, "cached", LATER_MS),
    (expiries.expiries_of, ["app"]),
    (forks.ref_values, "app", None, 0),
    (history.ref_changes, "app", 2),
    (lfs.lfs_files_among, "app", [FILE]),
    (lfs.lfs_files_page, "app"),
    (lfs.live_lfs_page, b"", FILE),
    (lfs.disposable_lfs_files, [FILE], LATER_MS, 100),
    (locks.find_lock, "app", "", "big.bin"),
    (locks.find_lock, "app", request_id(1_000_007).hex()),
    (locks.locks_from, "app"),
    (moments.step_at, "app", 2),
    (moments.step_after, "app", 1),
    (pack_table.is_needed, pack(6).digest, LATER_MS),
    (pack_table.has_pack, "app", pack(2).digest),
    (pack_table.is_deleted, "gone"),
    (pack_table.disposable_repositories, ["gone", "cached"], LATER_MS, 1),
    (purges.is_erased, "app", pack(1).digest),
    (tier.stored_among, [pack(2).digest]),
    (tier.rows_after, b"", 3),
    (tier.may_release, pack(1).digest, LATER_MS, 0),
    (tier.may_release, pack(2).digest, LATER_MS, LATER_MS),
    (undo.counter_at, "app", START_MS + 2),
    (undo.former_values, "app", 1, 3),
    (undo.changes_before, "app", 9, 0),
]
STORAGE_COMMANDS = [
    log.ForkRepository(repository_id="fork", source_id="app"),
    log.ForkRepository(repository_id="fork", source_id="new", only={"globs": ["refs/tags/*"]}),
    replacement([2, 3], [7], repository_id="app"),
    pruning([2], [], computed_from=4, before_ms=START_MS + 9, repository_id="app"),
    log.DeleteRepository(repository_id="app"),
    log.UndeleteRepository(repository_id="gone"),
    log.PurgeRepository(repository_id="gone"),
    log.PurgeRepository(repository_id="gone", part=log.PURGE_PART_FIRST),
    log.EmptyTombstones(repository_ids=["gone", "cached"]),
    log.EndRetention(repository_id="app"),
    log.UnlockLfsPath(repository_id="app", path="big.bin"),
    log.Stored(tier_id=b"tier", epoch=1, names=[pack(3).digest], unneeded=[pack(4).digest]),
    log.Release(tier_id=b"tier", names=[pack(1).digest, pack(2).digest], files_kept_ms=10**9),
]


def opened(content):
    state = sqlite3.connect(":memory:", isolation_level=None, factory=StateConnection)
    state.deserialize(content)
    return contextlib.closing(state)


def summed_state(machine, monkeypatch):
    """Returns the file's content, and its leaf pages. Each row has a range of its own, so that a
    check of the wrong keys finds nothing."""
    with opened(machine.connection.serialize()) as state, monkeypatch.context() as patch:
        for table in tables_in(state):
            patch.setitem(vars(table), "range_bytes_max", 1)
        local_indexes.create_missing(state)
        SumsWriter(state).rebuild(Trust.CONFIRMED)
        state.execute("VACUUM")
        query = "SELECT name, pageno FROM dbstat WHERE pagetype = 'leaf' AND ncell"
        pages = [
            (name, (number - 1) * PAGE_BYTES)
            for name, number in state.execute(query)
            if not name.startswith(("sqlite_", "local_sums"))
        ]
        return state.serialize(), pages


def cells_of(content, page):
    (count,) = struct.unpack_from(">H", content, page + 3)
    return struct.unpack_from(f">{count}H", content, page + 8)


def lost_cells(content, page):
    """Yields the file without each of a page's rows, as after a lost write."""
    cells = cells_of(content, page)
    for rest in itertools.combinations(cells, len(cells) - 1):
        damaged = bytearray(content)
        struct.pack_into(">H", damaged, page + 3, len(rest))
        struct.pack_into(f">{len(rest)}H", damaged, page + 8, *rest)
        yield damaged


def lost_first_cell(content, page):
    return list(lost_cells(content, page))[-1:]


def flipped_bits(content, page):
    """Yields the file with a wrong bit in each of a page's rows."""
    for end in [*sorted(cells_of(content, page))[1:], PAGE_BYTES]:
        damaged = bytearray(content)
        damaged[page + end - 1] ^= 1
        yield damaged


def look_up(state, lookups):
    answers = {}
    for number, (function, *arguments) in enumerate(lookups):
        with contextlib.suppress(DamagedState), finding_damage():
            found = function(state, *arguments)
            answers[number, function.__name__] = [*found] if isinstance(found, Iterator) else found
    return answers


def try_entries(state, entries):
    """Returns each entry's effects and the total of the rows after it, and rolls it back."""
    sums, answers = SumsWriter(state), {}
    sums.attach()
    for number, entry in enumerate(entries):
        sums.reload()
        state._trusted.clear()
        state.execute("BEGIN")
        with contextlib.suppress(DamagedState), finding_damage():
            applied = apply_entry(state, entry)
            sums.finish_batch(entry.index)
            answers[number, "result"] = applied
            answers[number, "rows"] = sums.head.total
        state.rollback()
    return answers


def wrong_answers(machine, monkeypatch, damage, ask, questions):
    content, pages = summed_state(machine, monkeypatch)
    with opened(content) as state:
        right = ask(state, questions)
    assert len({number for number, _ in right}) == len(questions)

    wrong, refused = set(), set()
    for name, page in pages:
        for damaged in damage(content, page):
            with opened(damaged) as state:
                answers = ask(state, questions)
            wrong.update((name, *key) for key in answers if answers[key] != right[key])
            refused.update(right.keys() - answers.keys())
    assert refused
    return sorted(wrong)


@pytest.fixture(params=[0, 1], ids=["directory", "storage"])
def machine(request):
    with Machine(request.param) as machine:
        for body in (DIRECTORY, STORAGE)[request.param]:
            assert not machine.rejection(body), body
        yield machine


@pytest.mark.parametrize("damage", [lost_cells, flipped_bits])
def test_damaged_row_never_makes_a_lookup_return_a_wrong_answer(machine, monkeypatch, damage):
    lookups = (DIRECTORY_LOOKUPS, STORAGE_LOOKUPS)[machine.log.group]
    assert wrong_answers(machine, monkeypatch, damage, look_up, lookups) == []


@pytest.mark.parametrize(
    "damage",
    [
        lost_first_cell,
        *(pytest.param(one, marks=pytest.mark.slow) for one in (lost_cells, flipped_bits)),
    ],
)
def test_damaged_row_never_makes_a_command_return_or_write_wrong_data(machine, monkeypatch, damage):
    index = len(machine.log.entries) + 1
    entries = [
        dataclasses.replace(machine.log.command(body), index=index)
        for body in (DIRECTORY_COMMANDS, STORAGE_COMMANDS)[machine.log.group]
    ]
    wrong = wrong_answers(machine, monkeypatch, damage, try_entries, entries)

    # SQLite's triggers keep the backlog of uploads, unchecked. Only the comparison finds that.
    backlog = {
        (name, "rows")
        for name in ("tier", "stored", "backlog", "packs_by_digest", "lfs_files_by_oid")
    }
    assert [one for one in wrong if one[::2] not in backlog] == [], str(wrong)
