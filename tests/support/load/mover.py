"""An owner who moves a folder while it pushes there, and checks former paths and commit tokens."""

import contextlib
import itertools
import random
import re
import shutil
import uuid
from concurrent.futures import ThreadPoolExecutor

from quorepo import Client, errors
from support.git import WorkTree, git
from support.load.hoarder import WrongAnswer
from support.load.owner import Owned
from support.load.team import Keeper
from support.waiting import PATIENCE_S

_NAME = "mover"
_APP, _SECRET = _REPOSITORIES = "app", "secret"
_BRANCHES = 20  # for the pushes during one move
# The commits that a force push has removed, each with its history.
_HISTORIES = {
    "parent": {"parent"},
    "job": {"parent", "job"},
    "child": {"parent", "job", "child"},
    "sibling": {"sibling"},
}
_DENIED = re.compile(r"repository .* (not found|does not exist)")


class OldCommits:
    """Creates the mover's repositories, and force-pushes over the commits of `_HISTORIES`.

    Any job's token reads what a ref has reached in the last ten minutes. So do this while the
    cluster's clock is further behind than that.
    """

    def __init__(self, cluster, folder):
        work = WorkTree(folder / "old-commits")
        # An automatic prune, as after a jump of the clock, ignores so small a share of old commits.
        root = work.commit("root", {"ballast": random.Random(0).randbytes(200_000)})
        self.oids = {}
        for branch, names in (("a", ("parent", "job", "child")), ("b", ("sibling",))):
            work.git("switch", "--quiet", "--create", branch, root)
            self.oids |= {name: work.commit(name, {"file": name}) for name in names}
        self.refs = {f"refs/heads/{branch}": root for branch in ("main", "a", "b")}
        for name in _REPOSITORIES:
            url = cluster.url("n1", f"{_NAME}/f0/{name}")
            work.git("push", url, "main", "a", "b")
            work.git("push", url, "+main:a", "+main:b")


class Mover(Keeper):
    """Its folder has `app`, which a reader may read, and `secret`, which is closed to that reader.
    An heir is given `read` on each folder that it has left."""

    def __init__(self, cluster, seed, folder, old_commits):
        self._old_commits = old_commits
        self._homes = (f"{_NAME}/f{number}/" for number in itertools.count())
        self._home = next(self._homes)
        self._former = {}  # the repositories' names, by former path
        self._ended = []  # former paths that another repository has taken
        self._tokens = {}  # by user
        steps = self._move, self._try_former_path, self._rerun_job, self._take_former_path
        self._steps = itertools.cycle(steps)
        super().__init__(cluster, _NAME, seed, folder)

    def _step(self):
        if not self.owned:
            self._set_up()
        step = next(self._steps)
        self._begin(step.__name__.removeprefix("_"), self._home)
        step()

    def _set_up(self):
        for name in _REPOSITORIES:
            found = self._decided(lambda c, _, name=name: c.repositories.get(self._home + name))
            refs = dict(self._old_commits.refs)
            self.owned[found.path] = Owned(found.repository_id, found.head.decode(), refs)
        for user in ("reader", "heir"):
            self._tokens[user] = self._patient.users.add(user, never_expires=True).token
        self._grant("reader", "read", self._home)
        self._grant("reader", "none", self._home + _SECRET)

    def _grant(self, user, role, path):
        self._decided(lambda c, r: c.access.grant(user, role, path, request_id=r))

    # ---- moves

    def _move(self):
        """Pushes until the move has ended. A token that was minted before it follows."""
        old, new = self._home, next(self._homes)
        token = self._mint("job")
        first_timeout_s = self._chance.choice([0.05, 0.2, PATIENCE_S])
        with ThreadPoolExecutor(1) as pool:
            move = pool.submit(self._rename_folder, old, new, first_timeout_s)
            for number in range(_BRANCHES):
                self._push_during_move(old, new, f"refs/heads/during{number}")
                self._check_secret(old + _SECRET, new)
                if move.done():
                    break
        move.result()

        self._home = new
        for name in _REPOSITORIES:
            self.owned[new + name] = self.owned.pop(old + name)
            self._former[old + name] = name
        self._grant("heir", "read", old)
        for path in self.owned:
            self._decided(lambda c, _, path=path: self._check_once(path, c))
        self._check_past(token, "job")

    def _rename_folder(self, old, new, first_timeout_s):
        """Repeats an interrupted move, as the manual says."""
        request_id = str(uuid.uuid4())
        timeouts_s = itertools.chain([first_timeout_s], itertools.repeat(PATIENCE_S))

        def attempt():
            try:
                self._patient.repositories.rename(
                    old, new, timeout_s=next(timeouts_s), request_id=request_id
                )
            except (errors.OutcomeUnknown, errors.Unavailable) as error:
                self.done["interrupted moves"] += 1
                raise AssertionError(str(error)) from error

        self._until(attempt)

    def _push_during_move(self, old, new, branch):
        """Follows only once a refusal names the new path, because a push would create it."""
        name = self._chance.choice(_REPOSITORIES)
        oid, path = self._work.commit(self.last, {"moving": f"{new} {branch}"}), old + name

        def attempt():
            nonlocal path
            done = self._git_as(self._cluster.token, path, "push", "NODE", f"+{oid}:{branch}")
            if done.returncode and path != new + name and new + name in done.stderr:
                path = new + name
                raise AssertionError(done.stderr)
            if done.returncode and path != new + name and "RPC failed; HTTP 404" in done.stderr:
                # It has moved between git's two requests, and git hides the second one's text.
                self.done["pushes that the move overtook"] += 1
                raise AssertionError(done.stderr)
            if done.returncode:
                self._refused(done.stderr)

        self._until(attempt)
        self.owned[old + name].refs[branch] = oid
        self.done[f"pushes at the {'new' if path == new + name else 'old'} path"] += 1

    def _check_once(self, path, client):
        try:
            self.check(path, client)
        except AssertionError as error:  # which would only be repeated
            raise WrongAnswer(str(error)) from error

    # ---- former paths

    def _try_former_path(self):
        self._check_former_path(self._chance.choice(sorted(self._former)))

    def _check_former_path(self, path):
        """It serves fetches to those who may read the present path, and nothing else."""
        name, admin = self._former[path], self._cluster.token
        present = self._home + name
        refs = self.owned[present].refs
        self._expect(self._refs_at(path, admin), refs, f"an admin at {path}")
        self._expect(self._refs_at(path, self._tokens["heir"]), None, f"the heir at {path}")
        if name == _SECRET:
            self._check_secret(path, self._home)
        else:
            self._expect(self._refs_at(path, self._tokens["reader"]), refs, f"the reader at {path}")

        def push():
            source = self._work.commit(self.last)
            done = self._git_as(admin, path, "push", "NODE", f"{source}:refs/heads/stray")
            if not done.returncode:
                raise WrongAnswer(f"a push at the former path {path} was accepted")
            if present not in done.stderr:
                self._refused(done.stderr)

        self._until(push)
        try:
            found = self._call_as(admin, lambda client: list(client.refs.list(path)))
        except errors.NotFound as error:
            found = error.metadata.get("renamed_to")
        self._expect(found, present, f"the API at {path}")

    def _check_secret(self, path, home):
        self._expect(self._refs_at(path, self._tokens["reader"], home), None, f"reader at {path}")

    def _take_former_path(self):
        """The path then leads to the new repository, and after its purge to none."""
        path = self._chance.choice(sorted(self._former))
        del self._former[path]
        self._create(path)
        self._expect(self._refs_at(path, self._cluster.token), {}, f"an admin at {path}")
        self._expect(self._refs_at(path, self._tokens["reader"]), None, f"the reader at {path}")
        self._delete(path)
        self._purge(self.deleted.pop().repository_id)
        self._ended.append(path)

    def _refs_at(self, path, token, home=None):
        """Returns the refs that git lists, or None after a refusal, which must not name `home`."""
        home = home or self._home

        def attempt():
            done = self._git_as(token, path, "ls-remote", "--refs", "NODE")
            if not done.returncode:
                return dict(reversed(line.split()) for line in done.stdout.splitlines())
            if not _DENIED.search(done.stderr):
                self._refused(done.stderr)
            if home in done.stderr and not path.startswith(home):
                raise WrongAnswer(f"a refusal at {path} tells too much: {done.stderr}")
            return None

        return self._until(attempt)

    # ---- tokens for old commits

    def _rerun_job(self):
        name = self._chance.choice([None, *_HISTORIES])
        self._check_past(self._mint(name), name)

    def _mint(self, name):
        path, oid = self._home + _APP, self._old_commits.oids.get(name)
        minted = self._call_as(self._cluster.token, lambda c: c.access.mint_token(path, commit=oid))
        return minted.token

    def _check_past(self, token, named):
        """The token reads the commit that it names and its history, by the API and with git."""
        path, expected = self._home + _APP, _HISTORIES.get(named, set())
        oids, found = self._old_commits.oids, set()
        for oid in oids.values():
            with contextlib.suppress(errors.NotFound):
                file = self._call_as(token, lambda c, oid=oid: c.blobs.file(path, "file", oid))
                found.add(file.data.decode())
        self._expect(found, expected, f"a token for {named}, by the API")

        found = {name for name, oid in oids.items() if self._fetches(token, path, oid)}
        self._expect(found, expected, f"a token for {named}, with git")
        self._expect(self._refs_at(self._home + _SECRET, token), None, "a token elsewhere")
        with contextlib.suppress(errors.PermissionDenied):
            refs = self._call_as(token, lambda c: list(c.refs.list(f"{path}.git/at/1.1")))
            raise WrongAnswer(f"a token for {named} has listed earlier refs: {refs}")

    def _fetches(self, token, path, oid):
        target = self._folder / f"{_NAME}-job.git"

        def attempt():
            shutil.rmtree(target, ignore_errors=True)
            git("init", "--quiet", "--bare", str(target))
            words = "-c", "maintenance.auto=false", "fetch", "NODE", oid
            done = self._git_as(token, path, *words, cwd=target)
            if done.returncode and "not our ref" not in done.stderr:
                self._refused(done.stderr)
            return not done.returncode

        return self._until(attempt)

    # ---- requests of other users, to any node

    def _git_as(self, token, path, *arguments, cwd=None):
        url = self._cluster.url(self._chance.choice(list(self._cluster.nodes)), path)
        url = url.replace(self._cluster.token, token)
        words = [url if word == "NODE" else word for word in arguments]
        return git(*words, cwd=cwd or self._work.path, check=False, timeout_s=PATIENCE_S)

    def _call_as(self, token, call):
        def attempt():
            nodes = [node.grpc for node in self._cluster.nodes.values()]
            self._chance.shuffle(nodes)
            try:
                with Client(nodes, token=token, timeout_s=PATIENCE_S) as client:
                    return call(client)
            except errors.Unavailable as error:
                self._refused(str(error))

        return self._until(attempt)

    @staticmethod
    def _expect(found, expected, who):
        if found != expected:
            raise WrongAnswer(f"{who} got {found}, not {expected}")

    def check_in(self, cluster):
        """After `finish`: also the first and the latest former paths, and every kind of token."""
        super().check_in(cluster)
        former = list(self._former)
        for path in {*former[:2], *former[-2:]}:
            self._check_former_path(path)
        for path in self._ended[-2:]:
            self._expect(self._refs_at(path, cluster.token), None, f"an admin at {path}")
        for name in (None, *_HISTORIES):
            self._check_past(self._mint(name), name)
