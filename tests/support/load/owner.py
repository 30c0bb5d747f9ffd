"""Somebody who owns a folder of repositories, does anything to them in any order, and knows what
they must be.

Nobody else writes to these repositories, so there is one right answer to every question about them,
whatever happens to the nodes meanwhile: a call whose outcome is not known is repeated with its
request id, and a push until it succeeds.
"""

import base64
import collections
import dataclasses
import itertools
import random
import shutil
import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

from quorepo import Client, errors
from quorepo.types import BranchResult, FileAction, RefUpdate, Signature
from support.api.compared_reads import ComparedReads
from support.git import WorkTree, git, refs_in, through_the_api
from support.waiting import eventually

ADA = Signature("Ada", "ada@example.org")
_PATHS = 6
_BRANCHES = 5
_PATIENCE_S = 120
_HASTE_S = 0.02  # most writes take about as long
_NODE = "NODE"  # among the words of a git command
_FETCH = ("-c", "maintenance.auto=false", "fetch", "--quiet")  # nothing goes on after it


class _Node(Protocol):
    @property
    def grpc(self) -> str: ...


class Cluster(Protocol):
    """Where the repositories are: a Demo, for one."""

    @property
    def token(self) -> str: ...

    @property
    def nodes(self) -> Mapping[str, _Node]: ...

    def url(self, name: str, path: str) -> str: ...


@dataclasses.dataclass
class Owned:
    """A repository as it must be."""

    repository_id: str
    head: str
    refs: dict[str, str] = dataclasses.field(default_factory=dict)


class Owner:
    """Works in a thread until it is told to finish. The same seed makes the same choices, as long
    as nothing depends on when something happened."""

    commits_pointers = False  # of Git LFS

    def __init__(
        self, cluster: Cluster, name: str, seed: int, folder: Path, object_format: str = "sha1"
    ) -> None:
        self.name = name
        self.owned: dict[str, Owned] = {}  # by path
        self.deleted: list[Owned] = []
        self.done: collections.Counter[str] = collections.Counter()
        self.failure: BaseException | None = None
        self.last = ""
        self._cluster = cluster
        self._chance = random.Random(f"{seed} {name}")
        self._folder = folder
        self._format = object_format
        self._work = WorkTree(folder / name, object_format=object_format)
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        addresses = [node.grpc for node in self._cluster.nodes.values()]
        token = self._cluster.token
        try:
            with (
                Client(addresses, token=token, timeout_s=_PATIENCE_S) as self._patient,
                Client(addresses, token=token, timeout_s=_HASTE_S) as self._hasty,
            ):
                while not self._stop_requested.is_set():
                    self._do_something()
        except BaseException as error:
            error.add_note(f"{self.name}, after {sum(self.done.values())} steps: {self.last}")
            self.failure = error

    def finish(self) -> None:
        """Ends the thread and tells what it did; raises what went wrong in it."""
        self._stop_requested.set()
        self._thread.join()
        if self.failure is not None:
            raise self.failure
        print(f"{self.name}: {dict(self.done)}", flush=True)

    def _do_something(self) -> None:
        free = [path for n in range(_PATHS) if (path := f"{self.name}/r{n}") not in self.owned]
        possible: dict[Callable[..., None], int] = {}
        if free:
            possible |= {self._create: 2}
        if free and self.deleted:
            possible |= {self._undelete: 2}
        if self.owned:
            possible |= {self._push: 8, self._commit: 6, self._move_refs: 4, self._look: 6}
            possible |= {self._clone: 1, self._delete: 2, self._optimize: 1, self._prune: 1}
            possible |= {self._fetch: 4, self._read: 3, self._combine: 4, self._set_head: 1}
        if self.owned and free:
            possible |= {self._rename: 2, self._fork: 2}
            possible |= {self._import: 1, self._import_from_a_node: 1}
        (step,) = self._chance.choices(list(possible), weights=list(possible.values()))
        path = self._chance.choice(sorted(self.owned)) if self.owned else ""
        kind = step.__name__.removeprefix("_")
        if step in (self._create, self._undelete):
            path = self._chance.choice(free)
            self.last = f"{kind} {path}"
            step(path)
        elif step in (self._rename, self._fork, self._import, self._import_from_a_node):
            other = self._chance.choice(free)
            self.last = f"{kind} {path} to {other}"
            step(path, other)
        else:
            self.last = f"{kind} {path}"
            step(path)
        self.done[kind] += 1

    def _decided[T](self, call: Callable[[Client, str | None], T]) -> T:
        """The answer to one call, given with its request id until it is known."""
        request_id = None
        if self._chance.random() < 0.2:
            try:
                return call(self._hasty, None)
            except errors.ApiError as error:
                if error.conclusion != "unknown" and not isinstance(error, errors.Unavailable):
                    raise
                request_id = error.request_id or None
        while True:
            try:
                return call(self._patient, request_id)
            except errors.OutcomeUnknown as error:  # nobody else can have done it
                request_id = error.request_id

    # ---- steps

    def _create(self, path: str) -> None:
        branch = self._a_branch()
        made = self._decided(
            lambda c, r: c.repositories.create(
                path, default_branch=branch, object_format=self._format, request_id=r
            )
        )
        self.owned[path] = Owned(made.repository_id, made.head.decode())

    def _delete(self, path: str) -> None:
        self._decided(lambda c, r: c.repositories.delete(path, request_id=r))
        self.deleted.append(self.owned.pop(path))

    def _undelete(self, path: str) -> None:
        back = self.deleted.pop(self._chance.randrange(len(self.deleted)))
        self._decided(lambda c, r: c.repositories.undelete(back.repository_id, path, request_id=r))
        self.owned[path] = back

    def _rename(self, path: str, new_path: str) -> None:
        self._decided(lambda c, r: c.repositories.rename(path, new_path, request_id=r))
        self.owned[new_path] = self.owned.pop(path)

    def _fork(self, path: str, new_path: str) -> None:
        made = self._decided(lambda c, r: c.repositories.fork(path, new_path, request_id=r))
        source = self.owned[path]
        self.owned[new_path] = Owned(made.repository_id, source.head, dict(source.refs))

    def _import(self, path: str, new_path: str) -> None:
        """A bundle of one, made by git, becomes another."""
        if not self.owned[path].refs:
            return
        self._fetch(path)
        bundle = self._folder / f"{self.name}.bundle"
        git("bundle", "create", "--quiet", str(bundle), "--all", cwd=self._mirror(path))
        self._decided(
            lambda c, r: c.imports.from_bundle(
                new_path, bundle, allow_missing_lfs=self.commits_pointers, request_id=r
            )
        )
        self._note_import(path, new_path)

    def _import_from_a_node(self, path: str, new_path: str) -> None:
        """As from any other git server. What was under way when its node ended is begun anew."""
        parts = urlsplit(self._cluster.url("n1", path))
        if not self.owned[path].refs or parts.scheme == "https":  # imports do not trust its CA
            return
        password = base64.b64encode(f"{parts.username}:{parts.password}".encode()).decode()

        def new_request() -> tuple[str, str]:
            asked = self._cluster.url(self._chance.choice(list(self._cluster.nodes)), path)
            return str(uuid.uuid4()), f"http://{asked.rpartition('@')[2]}"

        request_id, url = new_request()

        def imported() -> bool:
            nonlocal request_id, url
            imports = self._patient.imports
            try:
                begun = imports.start(
                    new_path, url, authorization=f"Basic {password}", request_id=request_id
                )
            except errors.NotFound, errors.Unavailable, errors.OutcomeUnknown:
                return False
            except errors.StorageFull as error:  # the tier's backlog refuses new data for a while
                self.done[error.reason] += 1
                return False

            try:
                imports.wait(begun.name)
            except errors.ApiError as error:
                if error.conclusion == "rejected":
                    self.done[error.reason] += 1
                    request_id, url = new_request()
                return False
            return True

        eventually(imported, timeout_s=_PATIENCE_S, what=self.last)
        self._note_import(path, new_path)

    def _note_import(self, path: str, new_path: str) -> None:
        made = self._patient.repositories.get(new_path)
        refs = dict(self.owned[path].refs)
        self.owned[new_path] = Owned(made.repository_id, made.head.decode(), refs)

    def _set_head(self, path: str) -> None:
        branch = self._a_branch()
        self._decided(lambda c, r: c.refs.set_default_branch(path, branch, request_id=r))
        self.owned[path].head = branch

    def _optimize(self, path: str) -> None:
        self._decided(lambda c, r: c.repositories.optimize(path, request_id=r))

    def _prune(self, path: str) -> None:
        self._decided(lambda c, r: c.repositories.prune(path, grace_s=0, request_id=r))

    def _commit(self, path: str) -> None:
        """Onto a branch, or a new one that begins with nothing."""
        branch = self._a_branch()
        actions = [FileAction("write", f"f{self._chance.randrange(9)}", self._some_content())]
        made = self._decided(
            lambda c, r: c.operations.commit_files(
                path, branch, actions, message=self.last, author=ADA, request_id=r
            )
        )
        self.owned[path].refs[branch] = made.commit_oid

    def _move_refs(self, path: str) -> None:
        """Any branches to what other ones have, or away, in one transaction."""
        refs = self.owned[path].refs
        updates = []
        for name in sorted({self._a_branch() for _ in range(3)}):
            new = self._chance.choice(["", *sorted(refs.values())])
            if new or name in refs:
                updates.append(RefUpdate(name, new, refs.get(name, "")))
        if not updates:
            return
        self._decided(lambda c, r: c.refs.update(path, updates, request_id=r))
        for update in updates:
            refs[str(update.name)] = update.new_oid
        for name in [name for name, oid in refs.items() if not oid]:
            del refs[name]

    def _combine(self, path: str) -> None:
        """What needs two branches. Where a person is needed nothing changes."""
        refs = self.owned[path].refs
        if len(refs) < 2:
            return
        branch, other = self._chance.sample(sorted(refs), 2)
        message = self.last
        call: Callable[[Client, str | None], Any] = self._chance.choice([
            lambda c, r: c.operations.merge(
                path, branch, other, message=message, author=ADA, request_id=r
            ),
            lambda c, r: c.operations.cherry_pick(
                path, branch, other, message=message, committer=ADA, request_id=r
            ),
            lambda c, r: c.operations.revert(
                path, branch, other, message=message, author=ADA, request_id=r
            ),
            lambda c, r: c.operations.rebase(path, branch, other, committer=ADA, request_id=r),
        ])  # fmt: skip
        try:
            made = self._decided(call)
        except errors.ApiError as error:
            if error.reason not in ("MERGE_CONFLICT", "REJECTED", "INVALID_ARGUMENT"):
                raise
            self.done[error.reason] += 1
            return
        refs[branch] = made.oid if isinstance(made, BranchResult) else made.commit_oid

    def _push(self, path: str) -> None:
        """With git: new commits to some branches."""
        names = sorted({self._a_branch() for _ in range(self._chance.choice([1, 1, 3]))})
        oids = {
            name: self._work.commit(
                self.last, {f"f{self._chance.randrange(20)}": self._some_content()}
            )
            for name in names
        }
        changes = [f"+{oid}:{name}" for name, oid in oids.items()]

        def pushed() -> bool:
            self._git(path, "push", "--quiet", _NODE, *changes, cwd=self._work.path)
            return True

        eventually(pushed, timeout_s=_PATIENCE_S, what=self.last)
        self.owned[path].refs |= oids

    def _look(self, path: str) -> None:
        """What the next node says, without anything that this client knows."""
        self.check(path, self._patient)

    def _clone(self, path: str) -> None:
        """All of it, or first a part and then the rest, from whichever node."""
        target = self._folder / f"{self.name}-clone{self.done['clone']}"
        part = self._chance.choice([(), ("--depth=1",), ("--filter=blob:none",)])
        rest = {(): (), ("--depth=1",): ("--unshallow",)}.get(part, ("--refetch", "--no-filter"))

        def cloned() -> bool:
            shutil.rmtree(target, ignore_errors=True)
            options = "--quiet", "--mirror", "--no-single-branch", *part
            self._git(path, "clone", *options, _NODE, str(target))
            if rest and self.owned[path].refs:
                self._git(path, *_FETCH, *rest, _NODE, "+refs/*:refs/*", cwd=target)
            return True

        eventually(cloned, timeout_s=_PATIENCE_S, what=self.last)
        self._check_mirror(path, target)
        shutil.rmtree(target)

    def _fetch(self, path: str) -> None:
        """Into a mirror that has what it fetched before, also what is gone since."""
        mirror = self._mirror(path)
        if not mirror.exists():
            git("init", "--quiet", "--bare", f"--object-format={self._format}", str(mirror))

        def fetched() -> bool:
            self._git(path, *_FETCH, "--prune", _NODE, "+refs/*:refs/*", cwd=mirror)
            return True

        eventually(fetched, timeout_s=_PATIENCE_S, what=self.last)
        self._check_mirror(path, mirror)

    def _read(self, path: str) -> None:
        """What the API says of files and history."""
        self._fetch(path)
        ComparedReads(self._patient, path, self._mirror(path), self._chance).compare(4)

    def _check_mirror(self, path: str, mirror: Path) -> None:
        git("fsck", "--strict", "--no-progress", cwd=mirror)
        found = refs_in(mirror)
        assert found == self.owned[path].refs, f"{mirror} of {path} has {found}"

    def _mirror(self, path: str) -> Path:
        return self._folder / f"{self.name}-{self.owned[path].repository_id}.git"

    def _git(self, path: str, *arguments: str, cwd: Path | None = None) -> None:
        """Asks whichever node for _NODE, by HTTP or through the API. Raises AssertionError."""
        node = self._chance.choice(list(self._cluster.nodes))
        url, environment = self._cluster.url(node, path), {}
        if self._chance.random() < 0.05:  # each is a process of Python's
            url = f"cluster:{path}"
            environment = through_the_api(self._cluster.nodes[node].grpc, self._cluster.token)
        words = [url if word == _NODE else word for word in arguments]
        git(*words, cwd=cwd, environment=environment, timeout_s=_PATIENCE_S)

    def _some_content(self) -> bytes:
        if self._chance.random() < 0.5:  # text, so that files are merged and blamed by lines
            return b"".join(b"line %d\n" % self._chance.randrange(30) for _ in range(20))
        return self._chance.randbytes(self._chance.choice([10, 3000, 200_000]))

    def _a_branch(self) -> str:
        return f"refs/heads/b{self._chance.randrange(_BRANCHES)}"

    # ---- what must be

    def check(self, path: str, client: Client) -> None:
        """The refs of one repository, and which repositories there are."""
        refs = client.refs.list(path, consistency="linearizable")
        found = {ref.name.decode(): ref.oid for ref in refs}
        assert found == self.owned[path].refs, f"{path} has {found}, not {self.owned[path].refs}"
        head = client.refs.default_branch(path, consistency="linearizable").name.decode()
        assert head == self.owned[path].head, f"HEAD of {path} is {head}"
        listed = client.repositories.list(f"{self.name}/", consistency="linearizable")
        ids = {repository.path: repository.repository_id for repository in listed}
        expected = {path: owned.repository_id for path, owned in self.owned.items()}
        assert ids == expected, f"there are {ids}, not {expected}"


def employ(cluster: Cluster, count: int, seed: int, folder: Path) -> list[Owner]:
    """So many owners, who begin at once; every second one works with SHA-256."""
    formats = itertools.cycle(["sha1", "sha256"])
    return [Owner(cluster, f"owner{n}", seed, folder, next(formats)) for n in range(count)]


def check_everywhere(cluster: Cluster, people: Sequence[Owner]) -> None:
    """Asks every node for all that they own."""
    for name, node in cluster.nodes.items():
        with Client(node.grpc, token=cluster.token) as client:
            for person in people:
                for path in person.owned:
                    person.check(path, client)
        print(f"{name} has everything", flush=True)
