"""The worker jobs that scan pushed commits for LFS pointers and for changes to locked files.

Like the jobs of `rule_jobs.py`, they walk only the commits that `tips` add to the `accepted` tips,
and only the trees that these commits changed.
"""

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec import Struct

from quorepo.storage.git.builder.reachability import VisibleObjects
from quorepo.storage.git.objects.tree_entries import TreeEntries
from quorepo.storage.git.objects.tree_modes import FOLDER, REGULAR
from quorepo.storage.git.tables.commit_graph import Commit
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.walk import CommitRange
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History
from quorepo.storage.history.lfs.file_versions import FileVersions, Version
from quorepo.storage.history.rules.rule_jobs import (
    NewPack,
    changed_blobs,
    new_commits,
    open_with_new,
    with_new,
)
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.verify.fsck_blobs import ConfigSyntaxError, parse_config
from quorepo.storage.workers.jobs import Job, JobContext

_PATHS_MAX = 10  # that a refusal names
_CONFIG_BYTES_MAX = 1024 * 1024
# A clone calls its remote `origin`, so git-lfs ignores the URLs of other remotes there.
_URL_KEYS = (b"lfs.pushurl", b"lfs.url", b"remote.origin.lfsurl")
_SSH_HOST = re.compile(
    r"(?:(?:git\+ssh|ssh\+git|ssh)://|(?![^/]*://)(?=[^/]*:))"  # a URL, or scp's HOST:PATH
    r"(?:[^/@]*@)?(\[[^]]*\]|[^/:]+)",
    re.IGNORECASE,
)

type _Folder = "dict[bytes, _Folder]"  # by name; a file is an empty name in its own _Folder


class FoundPointer(Struct):
    """An LFS pointer and one of its paths.

    A blob that a ref names directly has its id as its path.
    """

    oid: bytes  # raw SHA-256 of the file
    size: int
    path: bytes  # its last 200 bytes
    blob: bytes  # the pointer's own id


class FindPointers(Job[list[FoundPointer]]):
    """The job that lists, once each, the LFS pointers that new commits add or move.

    A commit is new if `tips` reach it and the `accepted` tips do not. If `accepted` is empty, the
    job lists the pointers of the whole history.
    """

    name = "lfs"
    has_long_result = True
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    commits_max: int = 0  # see `new_commits`

    def run(self, context: JobContext) -> list[FoundPointer]:
        """Lists, once each, the LFS pointers that a push's new commits add or move."""
        reader = open_with_new(context.repository, self.packs)
        return _new_pointers(reader, self.tips, self.accepted, self.commits_max)


class AllPointers(Query[list[FoundPointer]]):
    """The query that lists, once each, the LFS pointers in the stored history of `tips`."""

    label = "lfs_pointers"
    has_long_result = True
    starts_in = "worker"
    tips: Sequence[bytes]

    def answer(self, history: History) -> list[FoundPointer]:
        """Lists, once each, the LFS pointers in the history of the query's tips."""
        return _new_pointers(history.reader, self.tips, ())


def _new_pointers(
    reader: CommitReader, tips: Sequence[bytes], accepted: Sequence[bytes], commits_max: int = 0
) -> list[FoundPointer]:
    roots, trees = reader.roots(tips), TreeEntries(reader.objects)
    commits = new_commits(reader, tips, accepted, commits_max)
    compared: list[tuple[bytes, list[bytes]]] = [(tree, []) for tree in roots.trees]
    for commit in map(reader.get, reversed(commits.new)):
        compared.append((commit.tree, [reader.get(oid).tree for oid in commit.parents]))
    paths = {oid: oid.hex().encode() for oid in roots.blobs}
    seen: set[bytes] = set()
    for tree, bases in compared:
        paths |= {oid: path for path, oid in changed_blobs(trees, tree, bases, seen)}
    found = {_pointer(reader.objects, oid): oid for oid in paths}
    return [FoundPointer(*pointer, paths[oid], oid) for pointer, oid in found.items() if pointer]


class FindUnreached(Job[list[FoundPointer]]):
    """The job that returns those of `pointers` whose blobs are not in the history of `tips`."""

    name = "lfs"
    has_long_result = True
    packs: Sequence[NewPack]  # a landing's tip may be in these
    tips: Sequence[bytes]
    pointers: Sequence[FoundPointer]

    def run(self, context: JobContext) -> list[FoundPointer]:
        """Returns the pointers that no tip reaches. One that is not stored yet costs no walk."""
        stored = context.repository.open()
        reader = CommitReader(with_new(context.repository, stored, self.packs))
        reached = VisibleObjects(reader, self.tips)
        return [one for one in self.pointers if one.blob not in stored or one.blob not in reached]


class Paths(Struct):
    """The first few paths that a search found, and the total `count`."""

    count: int
    first: list[bytes]


class Uses(Paths):
    """The paths at which a pushed tip adds certain LFS pointers, and whether its `.lfsconfig` names
    another LFS server.
    """

    is_elsewhere: bool


class FindUses(Job[list[Uses]]):
    """The job that finds, for each tip, the paths where its new commits add any of `pointers`.

    A tip is elsewhere if its `.lfsconfig` names a server outside `own_urls`.
    """

    name = "lfs"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    pointers: Sequence[Pointer]
    own_urls: Sequence[str]

    def run(self, context: JobContext) -> list[Uses]:
        """Returns, for each pushed tip, the paths at which its new commits add one of the given LFS
        pointers.
        """
        reader = open_with_new(context.repository, self.packs)
        commits = new_commits(reader, self.tips, self.accepted)
        trees, wanted = TreeEntries(reader.objects), set(self.pointers)

        @functools.cache
        def is_wanted(blob: bytes) -> bool:
            return _pointer(reader.objects, blob) in wanted

        def uses(commit: Commit) -> Iterator[bytes]:
            bases = [reader.get(parent).tree for parent in commit.parents]
            changed = changed_blobs(trees, commit.tree, bases, set())
            return (path for path, blob in changed if is_wanted(blob))

        history = History(reader.objects)

        def is_elsewhere(tip: bytes) -> bool:
            roots = (reader.get(commit).tree for commit in reader.roots([tip]).commits)
            return any(names_other_server(history, root, self.own_urls) for root in roots)

        found = zip(self.tips, _by_tip(reader, self.tips, commits, uses), strict=True)
        return [Uses(it.count, it.first, bool(it.count) and is_elsewhere(tip)) for tip, it in found]


class UsesOwnServer(Job[bool]):
    """The job that finds whether the LFS configuration of any of `tips` points git-lfs to this
    cluster, whose URLs are `own_urls`.
    """

    name = "lfs"
    tips: Sequence[bytes]
    own_urls: Sequence[str]

    def run(self, context: JobContext) -> bool:
        """Returns whether the LFS configuration of any given tip points git-lfs to this cluster."""
        history = History(context.repository.open())
        return any(_uses_server(history, tip, self.own_urls) for tip in self.tips)


class FindServedPointers(Job[list[FoundPointer]]):
    """The job that lists, once each, the LFS pointers in the history of `tips`.

    It ignores a tip whose `.lfsconfig` names a server outside `own_urls`.
    """

    name = "lfs"
    has_long_result = True
    tips: Sequence[bytes]
    own_urls: Sequence[str]

    def run(self, context: JobContext) -> list[FoundPointer]:
        """Lists the LFS pointers in the history of those tips that use this cluster as their LFS
        server.
        """
        history = History(context.repository.open())
        tips = [tip for tip in self.tips if _uses_server(history, tip, self.own_urls)]
        return _new_pointers(history.reader, tips, ())


def _uses_server(history: History, tip: bytes, own_urls: Sequence[str]) -> bool:
    """Whether a checkout of `tip` gets its LFS files from `own_urls`."""
    roots = (history.commit(oid).tree for oid in history.reader.roots([tip]).commits)
    return any(not names_other_server(history, root, own_urls) for root in roots)


def names_other_server(history: History, tree: bytes, own_urls: Sequence[str]) -> bool:
    """Returns whether `.lfsconfig` in a commit's tree sends the uploads to a URL outside
    `own_urls`.
    """
    url = named_server(history, tree)
    return bool(url) and not _plain(url).startswith(tuple(map(_plain, own_urls)))


def _plain(url: str) -> str:
    """A folder's URL without user and default port, and with its host in lower case.

    Of an SSH URL only the host counts, because a user's SSH configuration may set the port.
    """
    if ssh := _SSH_HOST.match(url):
        return f"ssh {ssh[1].lower()}/"

    scheme, _, rest = url.partition("://")
    host, _, path = f"{rest}/".partition("/")
    host = host.rpartition("@")[2].removesuffix(":443" if scheme.lower() == "https" else ":80")
    return f"{host.lower()}/{path}"


def named_server(history: History, tree: bytes) -> str:
    """Returns the URL to which `.lfsconfig` in a commit's tree sends the uploads; empty
    if to none."""
    mode, oid = history.named(tree, b".lfsconfig") or (0, b"")
    if mode not in REGULAR or history.size(oid) > _CONFIG_BYTES_MAX:
        return ""
    try:
        values = {key.lower(): value for key, value in parse_config(history.blob(oid))}
    except ConfigSyntaxError:  # git-lfs gets no value from such a file
        return ""
    return next(filter(None, map(values.get, _URL_KEYS)), b"").decode("utf-8", "replace")


class FindChanges(Job[list[Paths]]):
    """The job that finds, for each tip, which of `paths` its new commits add, change or remove.

    A merge changes a file unless a clean three-way merge gives the same version.
    """

    name = "lfs"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    paths: Sequence[bytes]
    commits_max: int = 0  # see `new_commits`

    def run(self, context: JobContext) -> list[Paths]:
        """Returns, for each pushed tip, which of the given paths its new commits change."""
        reader = open_with_new(context.repository, self.packs)
        commits = new_commits(reader, self.tips, self.accepted, self.commits_max)
        return _by_tip(reader, self.tips, commits, _Files(reader, self.paths).changed_by)


class FindDiscarded(Job[list[Paths]]):
    """The job that finds which of `paths` have their latest change discarded by a force push.

    It returns one result for each branch update (old, new).
    """

    name = "lfs"
    packs: Sequence[NewPack]
    updates: Sequence[tuple[bytes, bytes]]
    paths: Sequence[bytes]

    def run(self, context: JobContext) -> list[Paths]:
        """Returns, for each force push of a branch, those of the job's `paths` whose latest change
        it discards.
        """
        files = _Files(open_with_new(context.repository, self.packs), self.paths)
        found = (sorted(files.discarded(old, new)) for old, new in self.updates)
        return [Paths(len(paths), paths[:_PATHS_MAX]) for paths in found]


class _Files:
    """Compares the files at `paths` between commits.

    It searches for a merge base only if one of the files differs.
    """

    def __init__(self, reader: CommitReader, paths: Sequence[bytes]) -> None:
        self._reader = reader
        self._history = History(reader.objects)
        self._versions = FileVersions(self._history)
        self._root: _Folder = {}
        for path in paths:
            folder = self._root
            for name in (*path.split(b"/"), b""):
                folder = folder.setdefault(name, {})

    def changed_by(self, commit: Commit) -> Iterator[bytes]:
        trees: list[bytes | None] = [self._reader.get(parent).tree for parent in commit.parents]
        for path, (own, *_) in self._differing([commit.tree, *(trees or [None])]):
            if own != self._versions.merged(commit.parents, path):
                yield path

    def discarded(self, old: bytes, new: bytes) -> Iterator[bytes]:
        differing = self._differing([self._reader.get(oid).tree for oid in (old, new)])
        return (path for path, _ in differing if self._versions.has_own_change(old, new, path))

    def _differing(self, roots: list[bytes | None]) -> Iterator[tuple[bytes, list[Version]]]:
        """The files that are not equal in all these trees, each with its version in each tree."""
        pending = [(b"", self._root, roots)]
        while pending:
            prefix, folder, trees = pending.pop()
            if len(set(trees)) == 1:
                continue
            first, *rest = listings = [self._history.tree(oid) for oid in trees]
            names = {name for other in rest for name, _ in first.items() ^ other.items()}
            for name in folder.keys() & names:
                entries = [_file_or_folder(listing.get(name)) for listing in listings]
                files = [file for file, _ in entries]
                if b"" in folder[name] and len(set(files)) > 1:
                    yield prefix + name, files
                pending.append((prefix + name + b"/", folder[name], [tree for _, tree in entries]))


def _file_or_folder(entry: Version) -> tuple[Version, bytes | None]:
    return (None, entry[1]) if entry and entry[0] == FOLDER else (entry, None)


def _by_tip(
    reader: CommitReader,
    tips: Sequence[bytes],
    commits: CommitRange,
    find: Callable[[Commit], Iterable[bytes]],
) -> list[Paths]:
    """Returns for each tip the paths that `find` gives for the new commits that the tip reaches.

    A commit's paths are the bits of a number, so that many commits stay cheap.
    """
    places: dict[bytes, int] = {}
    reached: dict[bytes, int] = {}
    for oid in reversed(commits.new):
        commit, bits = reader.get(oid), 0
        for parent in commit.parents:
            bits |= reached.get(parent, 0)
        for path in sorted(find(commit)):
            bits |= 1 << places.setdefault(path, len(places))
        reached[oid] = bits
    paths = list(places)

    def named(bits: int) -> Paths:
        found = Paths(bits.bit_count(), [])
        while bits and len(found.first) < _PATHS_MAX:
            found.first.append(paths[(bits & -bits).bit_length() - 1])
            bits &= bits - 1
        return found

    return [named(sum(reached.get(oid, 0) for oid in reader.roots([tip]).commits)) for tip in tips]


def _pointer(objects: PackSet, blob: bytes) -> Pointer | None:
    is_small = objects.object_size(blob) in POINTER_BYTES
    return parse_pointer(objects.get(blob)[1]) if is_small else None
