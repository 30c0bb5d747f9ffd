"""Owners for a long run with all features: their data stays small, and they note each write."""

import contextlib
import http.client
import itertools
import threading
from urllib.parse import urlsplit

from quorepo import errors
from quorepo.types import FileAction
from support.lfs_http import named
from support.lfs_pointers import pointer
from support.load.hoarder import Hoarder, WrongAnswer
from support.load.owner import ADA, Owner
from support.waiting import PATIENCE_S

_STEP_BYTES = 400_000
_REPOSITORIES_MAX = 10
_MAIN = "refs/heads/main"


class Keeper(Hoarder):
    """Does all that a hoarder does, evicts, and purges what is too much."""

    def __init__(self, cluster, name, seed, folder):
        self._written = {}  # the refs and values that it has set, by repository id
        self._stepping = threading.Lock()
        self._pausing = threading.Lock()
        super().__init__(cluster, name, seed, folder, _STEP_BYTES)

    @contextlib.contextmanager
    def paused(self):
        """Waits for the end of the current step, and begins no other within the block."""
        with self._pausing, self._stepping:
            yield

    def _do_something(self):
        with self._pausing:
            self._stepping.acquire()
        try:
            self._step_and_tidy()
        finally:
            self._stepping.release()

    def _step_and_tidy(self):
        before = {one.repository_id: set(one.refs.items()) for one in self.owned.values()}
        self._step()
        for one in self.owned.values():
            new = one.refs.items() - before.get(one.repository_id, one.refs.items())
            self._written.setdefault(one.repository_id, set()).update(new)
        if len(self.owned) > _REPOSITORIES_MAX:
            self._delete(self._begin("delete", self._any_path()))
        if len(self.deleted) > _REPOSITORIES_MAX // 2:
            self._purge(self.deleted.pop(0).repository_id)
        if self.owned and self._chance.random() < 0.15:
            self._evict(self._any_path())

    def _step(self):
        """A hoarder's own steps would crowd out the others."""
        self._chance.choice([Hoarder, Owner, Owner])._do_something(self)

    def _purge(self, repository_id):
        self._decided(lambda c, r: c.repositories.purge(repository_id, request_id=r))
        self._written.pop(repository_id, None)

    def _evict(self, path):
        if not self._cluster.has_tier:
            return
        try:
            self._patient.tier.evict(self._begin("evict", path), timeout_s=8)
        except errors.Unavailable, errors.OutcomeUnknown:
            self.done["evictions that failed"] += 1  # a node is away, or the log needs the files

    def acknowledged(self):
        """Each ref and value that it has set in a repository that was not purged."""
        return set(itertools.chain(*self._written.values()))

    def check_in(self, cluster):
        """After `finish`: this cluster has all its repositories, whole."""
        self._cluster = cluster
        for path in self.owned:
            self.check_content(path)


class Team(Keeper):
    """Lands commits in one repository, merges forks with LFS files into it, and reads files."""

    commits_pointers = True

    def _step(self):
        path = f"{self.name}/app"
        if not self.owned:
            self._create(path)
            self._write(path, "first", b"first")
            return
        step = self._chance.choice([self._land, self._merge_a_fork, self._read_raw, self._renew])
        step(self._begin(step.__name__.removeprefix("_"), path))

    def _write(self, path, name, content):
        actions = [FileAction("write", name, content)]
        made = self._decided(
            lambda c, r: c.operations.commit_files(
                path, _MAIN, actions, message=self.last, author=ADA, request_id=r
            )
        )
        self.owned[path].refs[_MAIN] = made.commit_oid
        return made.commit_oid

    def _land(self, path):
        """The branch moves first, so that the server must rebase."""
        work, text = self._work, self._chance.randbytes(8).hex()
        self._until(lambda: self._git(path, "fetch", "NODE", _MAIN, cwd=work.path))
        work.git("reset", "--hard", "FETCH_HEAD")
        work.commit(text, {"landed": text})
        parent = self._write(path, "moved", text.encode())
        self._until(lambda: self._git(path, "push", "NODE", "HEAD:refs/land/main", cwd=work.path))
        self._until(lambda: self._git(path, "fetch", "NODE", _MAIN, cwd=work.path))
        oid, *rest = work.git("log", "-1", "--format=%H %P %s", "FETCH_HEAD").stdout.split()
        if rest != [parent, text]:
            raise WrongAnswer(f"{text} has not landed once on {parent}: {rest}")
        self.owned[path].refs[_MAIN] = oid

    def _merge_a_fork(self, path):
        fork, content = next(self._paths), self._chance.randbytes(_STEP_BYTES)
        self._fork(path, fork)
        self._upload(fork, content)
        self._write(fork, "large.bin", pointer(content))
        self._evict(fork)
        made = self._decided(
            lambda c, r: c.operations.merge(
                path, _MAIN, _MAIN, mode="merge-commit", message=self.last, author=ADA,
                source_repository=fork, request_id=r,
            )
        )  # fmt: skip
        self.owned[path].refs[_MAIN] = made.commit_oid
        self._lfs_files.setdefault(self.owned[path].repository_id, []).append(named(content))
        self._delete(fork)
        self._purge(self.deleted.pop().repository_id)

    def _read_raw(self, path):
        files = self._lfs_files.get(self.owned[path].repository_id)
        if files and named(self._until(lambda: self._get(path, "large.bin"))) != files[-1]:
            raise WrongAnswer(f"{path} gave other bytes for {files[-1]}")

    def _get(self, path, name):
        url = urlsplit(self._cluster.url(self._chance.choice(list(self._cluster.nodes)), path))
        connection = http.client.HTTPConnection(url.hostname, url.port, timeout=PATIENCE_S)
        try:
            login = {"Authorization": f"Bearer {self._cluster.token}"}
            connection.request("GET", f"/{path}.git/raw/main/{name}?lfs=true", headers=login)
            answer = connection.getresponse()
            body = answer.read()
        except http.client.HTTPException as error:
            self._refused(repr(error))
        finally:
            connection.close()
        if answer.status != 200:
            self._refused(f"error: {answer.status} {body.decode()[:200]}")
        return body

    def _renew(self, path):
        """Begins again before the repository's files have become many."""
        if len(self._lfs_files.get(self.owned[path].repository_id, ())) > 20:
            self.check_content(path)
            self._delete(path)
            self._purge(self.deleted.pop().repository_id)
