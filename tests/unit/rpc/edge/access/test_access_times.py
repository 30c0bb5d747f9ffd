"""Since when a user has read a repository: right for any history, and cheap for a long one."""

import contextlib
import random
import sqlite3

import pytest
from support.state.state_log import Machine

from quorepo.cluster.state.lookups import access_events
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.row_checks import CheckingConnection
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.rpc.edge.access import access_times
from quorepo.rpc.edge.request.rights import Resource, deciding_grants
from quorepo.storage.errors import DamagedState

FOLDERS = ("/", "a/", "a/b/", "c/")
DAY_MS = 86_400_000


class Site(Machine):
    """A directory with `ann` in `@dev` and the repository `app`, read without a cache."""

    timeline, rewinds = 0, ()

    def __init__(self):
        super().__init__(group=0)
        self.checkpoints, self.path = {}, "a/app"
        self.apply(log_pb2.RaiseLevel(level=17))  # which records even a grant that changes nothing
        self.apply(log_pb2.ReservePath(path=self.path, repository_id="app", group=1))
        self.add_user()
        self.join("@dev")

    def rows(self, lookup, *arguments):
        return lookup(self.connection, *arguments)

    read_together = rows

    def change(self, **change):
        self.apply(ChangeAccess(**change))

    def add_user(self, role=""):
        token = {"user": "ann", "kind": "token", "digest": b"a" * 32}
        self.change(add_user={"token": token, "role": role})

    def join(self, group, is_member=True):
        self.change(set_group_member={"user": "ann", "group": group, "is_member": is_member})

    def grant(self, subject, scope, role):
        self.change(set_grant={"subject": subject, "scope": scope, "role": role})

    def rename(self, path):
        self.apply(log_pb2.RenamePath(path=self.path, new_path=path, repository_id="app"))
        [self.path] = self.rows(access.paths_of, "app")

    def can_read(self):
        resource = Resource(self.path, "app")
        subjects = ("ann", *self.rows(access.groups_of, "ann"))
        grants = deciding_grants(self.rows(access.grants_on, subjects, resource.scopes), resource)
        is_enabled = self.rows(access.usable_credentials, "token", b"a" * 32)
        return bool(is_enabled) and any(grant.role != "none" for grant in grants)

    def since_ms(self):
        return access_times.granted_since_ms(self, "ann", Resource(self.path, "app"))

    def steps(self):
        """Returns the answer, and the SQLite instructions that it took."""
        steps = []
        self.connection.set_progress_handler(lambda: steps.append(1), 1)
        since_ms = self.since_ms()
        self.connection.set_progress_handler(None, 1)
        return since_ms, len(steps)


def change_something(site, pick, *, is_exact):
    """Applies one change. Unless `is_exact`, it may be one of which the history says too little."""
    subject, scope = pick(["ann", "@dev", "@ops"]), pick([*FOLDERS, "app"])
    path = pick(FOLDERS).lstrip("/") + pick("xy")
    changes = [
        *[lambda: site.grant(subject, scope, pick(["read", "write", "none", "", ""]))] * 12,
        *[lambda: site.rename(path)] * 6,
        lambda: site.join("@ops"),
        lambda: site.change(disable_user={"user": "ann", "disabled": pick([True, *[False] * 3])}),
    ]
    if not is_exact:
        changes += [
            lambda: site.grant(subject, scope, "admin"),
            lambda: site.join(pick(["@dev", "@ops"]), pick([True, False])),
            lambda: site.change(revoke_below={"subject": subject, "scope": scope}),
            lambda: pick(
                [site.add_user] * 4 + [lambda _: site.change(remove_user={"user": "ann"})]
            )(pick(["", "read"])),
            lambda: site.apply(
                log_pb2.CutHistory(before_ms=site.log.now_ms - pick([10, 40]) * DAY_MS)
            ),
        ]
    pick(changes)()
    site.log.now_ms += DAY_MS


@pytest.mark.parametrize("is_exact", [True, False])
@pytest.mark.parametrize("long_search_steps", [0, 10**6], ids=["checkpoints", "none"])
def test_time_since_when_a_user_can_read_is_never_earlier_than_the_true_time(
    monkeypatch, is_exact, long_search_steps
):
    monkeypatch.setattr(access_times, "_LONG_SEARCH_STEPS", long_search_steps)
    for seed in range(4):
        pick, true_ms = random.Random(seed).choice, None
        with Site() as site:
            for _ in range(120):
                now_ms = site.log.now_ms
                change_something(site, pick, is_exact=is_exact)
                true_ms = (true_ms or now_ms) if site.can_read() else None
                found_ms = site.since_ms()
                if is_exact:
                    assert found_ms == true_ms, seed
                elif true_ms and found_ms:
                    assert found_ms >= true_ms, seed


def test_event_that_a_cut_deletes_after_it_was_found_has_the_time_of_the_cut():
    with Site() as site:
        site.grant("ann", "app", "read")
        index = site.rows(access_events.first, [("ann", "grant read", "app")], 0)
        site.log.now_ms += DAY_MS
        last_ms = site.log.now_ms
        site.grant("ann", "app", "write")
        site.log.now_ms += 100 * DAY_MS
        site.apply(log_pb2.CutHistory(before_ms=last_ms + DAY_MS))

        assert site.rows(access_events.time_ms_at, index) == last_ms


def test_search_at_a_former_path_does_not_change_later_answers_for_the_present_one(monkeypatch):
    monkeypatch.setattr(access_times, "_LONG_SEARCH_STEPS", 0)
    with Site() as site:
        site.grant("ann", "a/", "read")
        site.rename("c/app")
        site.log.now_ms += DAY_MS
        granted_ms = site.log.now_ms
        site.grant("ann", "c/", "read")

        assert access_times.granted_since_ms(site, "ann", Resource("a/app", "app")) < granted_ms
        assert site.since_ms() == granted_ms


@pytest.mark.parametrize(("scope", "counts"), [("a/", True), ("app", False)])
def test_admin_grant_counts_only_on_a_folder_because_a_creators_may_be_suspended(scope, counts):
    with Site() as site:
        granted_ms = site.log.now_ms
        site.grant("ann", scope, "admin")
        assert site.since_ms() == (granted_ms if counts else None)


def test_search_that_finds_no_access_leaves_no_checkpoint(monkeypatch):
    monkeypatch.setattr(access_times, "_LONG_SEARCH_STEPS", 0)
    with Site() as site:
        assert site.since_ms() is None
        assert not site.checkpoints


def test_search_does_not_trust_the_former_path_in_a_damaged_row_of_a_rename():
    class Damaged(CheckingConnection):
        def check_span(self, table, first, last):
            if (table, first) == ("access_history", (renamed,)):
                raise DamagedState("a wrong checksum")

    with Site() as site:
        for folder in ("a/", "c/"):
            site.grant("ann", folder, "read")
        site.rename("c/app")
        renamed = site.rows(access_events.first, [("", "rename", "app")], 0)
        site.join("@ops")

        with contextlib.closing(site.connection) as whole:
            site.connection = sqlite3.connect(":memory:", factory=Damaged)
            whole.backup(site.connection)
        with pytest.raises(DamagedState):
            site.since_ms()


HISTORIES = {
    "equal grants": lambda site, n: site.grant("@dev", "a/", "read"),
    "changes of the role": lambda site, n: site.grant("@dev", "a/", ("read", "write")[n % 2]),
    "another grant comes and goes": lambda site, n: site.grant("ann", "app", ("", "write")[n % 2]),
    "joins": lambda site, n: site.join("@dev"),
    "renames": lambda site, n: site.rename(f"a/app{n}"),
    "moves between granted folders": lambda site, n: site.rename(f"{'ac'[n % 2]}/app"),
    "moves to new folders": lambda site, n: site.rename(f"a/{n}/app"),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_time_when_read_access_began_is_found_at_constant_cost_despite_later_changes(history):
    def steps_after(count):
        with Site() as site:
            site.grant("@dev", "c/", "read")
            granted_ms = site.log.now_ms
            site.grant("@dev", "a/", "read")
            for number in range(count):
                HISTORIES[history](site, number)
            if history.startswith(("renames", "moves")):  # the first search reads each rename
                assert site.since_ms() == granted_ms
            HISTORIES[history](site, count)

            since_ms, steps = site.steps()
            assert since_ms == granted_ms
            return steps

    assert steps_after(200) == pytest.approx(steps_after(60), rel=0.05)
