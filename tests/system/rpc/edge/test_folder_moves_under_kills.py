"""A private folder moves while nodes die, and while imports, creations and revocations race it."""

import contextlib
import itertools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.demo import Demo
from support.load.rivals import linearizable
from support.nodes.mishaps import Mishaps

import quorepo
from quorepo import errors

pytestmark = [pytest.mark.system, pytest.mark.slow]

REPOSITORIES, USERS, ROUNDS = 120, 8, 4
CREATIONS_MAX = 40
# An import's source is the cluster itself.
OPTIONS = ("--set=imports.allow_private=true", "--set=imports.allow_http=true")


class Race:
    """One move, and what its rivals were told. Each rival works until the move has ended."""

    def __init__(self, demo, admin, creator, old, new):
        self.demo, self.admin, self.creator, self.old, self.new = demo, admin, creator, old, new
        self.ended = threading.Event()
        self.created, self.imported, self.failures = [], [], []

    def move(self, *, turns):
        """Repeats the call until it succeeds. With `turns`, it first undoes a failed attempt."""
        try:
            for attempt in itertools.count():
                paths = (self.new, self.old) if turns and attempt == 1 else (self.old, self.new)
                try:
                    self.admin.repositories.rename(
                        *paths, timeout_s=5 if turns and not attempt else 60
                    )
                except errors.ApiError as error:
                    self.failures.append(error.reason)
                    if self._has_ended():  # but its answer was lost
                        return
                    if attempt == 50:
                        raise
                else:
                    if paths[0] == self.old:
                        return
        finally:
            self.ended.set()

    def _has_ended(self):
        with contextlib.suppress(errors.ApiError):
            try:
                self.admin.repositories.rename(self.old, self.new, dry_run=True)
            except errors.AlreadyExists:
                return self.admin.access.check("creator", self.old).role == "none"
        return False

    def create(self):
        for _ in range(CREATIONS_MAX):
            with contextlib.suppress(errors.ApiError):
                made = self.creator.repositories.create(f"{self.old}made-{uuid.uuid4().hex}")
                self.created.append(made.repository_id)
            if self.ended.wait(0.2):
                return

    def run_imports(self):
        url = f"{self.demo.nodes['n1'].http}/acme/source.git"
        for _ in range(CREATIONS_MAX):
            name = f"imported-{uuid.uuid4().hex}"
            with contextlib.suppress(errors.ApiError):
                self.admin.imports.wait(self.admin.imports.start(self.old + name, url).name)
                self.imported.append(name)
            if self.ended.is_set():
                return

    def revoke(self, users):
        for user, all_below in zip(users, itertools.cycle([False, True])):
            self.ended.wait(1)  # spreads them over the stages
            try:
                self.admin.access.revoke(user, self.old, all_below=all_below)
            except errors.NotFound:  # the move has ended
                self.admin.access.revoke(user, self.new)
            assert self.admin.access.check(user, self.old).role == "none"


def test_folder_moves_during_node_faults_lose_no_repository_and_make_none_public(tmp_path, work):
    with Demo(tmp_path / "demo", *OPTIONS) as demo, linearizable(demo) as admin:
        folders = [f"acme/{number}/" for number in range(ROUNDS + 1)]
        users = [admin.users.add(f"user-{number}").user for number in range(USERS * ROUNDS)]
        token = admin.users.add("creator").token
        for user in "creator", *users:
            admin.access.grant(user, "write", folders[0])
        admin.access.grant("@anyone", "read", "acme/")
        admin.access.grant("@anyone", "none", folders[0])
        admin.rules.set(folders[0], "main", no_force=True)
        work.commit("first")
        work.git("push", demo.url("n1", "acme/source"), "main")
        paths = [f"{folders[0]}app-{number}" for number in range(REPOSITORIES)]
        with ThreadPoolExecutor(8) as pool:
            ids = {made.repository_id for made in pool.map(admin.repositories.create, paths)}

        addresses = [node.grpc for node in demo.nodes.values()]
        mishaps, imported = Mishaps(demo, seed=1, disks=False), set()
        with quorepo.Client(addresses, token=token, timeout_s=120) as creator:
            for number, (old, new) in enumerate(itertools.pairwise(folders)):
                race = Race(demo, admin, creator, old, new)
                with ThreadPoolExecutor(4) as pool:
                    rivals = [
                        pool.submit(race.move, turns=number % 2),
                        pool.submit(race.create),
                        pool.submit(race.run_imports),
                        pool.submit(race.revoke, users[number * USERS : (number + 1) * USERS]),
                    ]
                    faults = [mishaps.happen() for _ in range(3) if not race.ended.wait(0.5)]
                    for rival in rivals:
                        rival.result()
                demo.wait_until_whole()
                print(old, faults, race.failures, len(race.created), len(race.imported))

                ids.update(race.created)
                imported.update(race.imported)
                check(admin, new, ids, imported, revoked=users[: (number + 1) * USERS])


def check(admin, folder, ids, imported, revoked):
    found = [one for one in admin.repositories.list("acme/") if one.path != "acme/source"]
    assert ids <= {one.repository_id for one in found}
    assert imported <= {one.path.rpartition("/")[2] for one in found}

    for one in found:
        # Only an import may end in a folder that has moved.
        assert one.path.startswith(folder) or "/imported-" in one.path
        assert admin.access.check("@anyone", one.path).role == "none"
        assert any(rule.no_force for rule in admin.rules.list(one.path))
    assert admin.access.check("creator", folder).role == "write"
    assert not {grant.subject for grant in admin.access.list("acme/")}.intersection(revoked)
