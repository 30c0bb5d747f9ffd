"""Any request to any state of a repository gets a pack that is complete, usable and allowed.

A seed draws a history, its stored packs, some clients and their requests. `git rev-list` says what
an answer must and may have. `git index-pack` reads it in a repository that has only the client's
objects, and `check_bases` adds what other clients need. A failure shows the last request, and
leaves its answer in the test's folder.
"""

import contextlib
import itertools
import random
from dataclasses import dataclass, replace

import pytest
from support.repositories.delta_order import check_bases, scrambled_pack
from support.repositories.forge_history import MAIN, ForgeHistory
from support.repositories.merging import consolidate
from support.repositories.packing import PackStore, git_bytes, seal
from support.repositories.thresholds import TINY, set_thresholds

from quorepo.storage.errors import NotFound
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate, ObjectInfos
from quorepo.storage.git.builder.small_fetch import small_pack, try_load_graphs
from quorepo.storage.git.protocol.fetch_request import INFINITE_DEPTH, FetchRequest
from quorepo.storage.git.protocol.filters import parse_filter
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import BLOB, TREE, PackFile
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget
from quorepo.storage.workers.jobs import JobContext

STORAGES = (
    *("first_push", "first_push_ref_deltas", "first_push_scrambled"),
    *("grown", "grown_scrambled", "merged", "optimized", "fork"),
)
TABLE_SHARES = {"all_tables": 1, "some_tables": 0.6, "no_tables": 0}
QUICK = {
    *((0, storage, "all_tables") for storage in STORAGES),
    *((0, storage, "some_tables") for storage in ("merged", "fork")),
    *((0, storage, "no_tables") for storage in ("first_push", "grown")),
}
STATES = [
    pytest.param(*state, marks=() if state in QUICK else pytest.mark.slow)
    for state in itertools.product(range(10), STORAGES, TABLE_SHARES)
]
FILTERS = (
    *["blob:none"] * 5,
    *(f"blob:limit={size}" for size in (1, 1200, 1200, "2k", "1m")),
    *(f"tree:{depth}" for depth in (0, 0, 1, 2, 3)),
    *(f"object:type={kind}" for kind in ("commit", "tree", "blob", "tag")),
    "combine:tree:3+blob:none",
    "combine:blob:limit=1200+object:type=blob",
)


@pytest.mark.parametrize(("seed", "storage", "tables"), STATES)
def test_random_fetch_gets_a_complete_valid_pack_of_allowed_objects(
    tmp_path, monkeypatch, seed, storage, tables
):
    name = f"{seed} {storage} {tables}"
    # Each has its own generator, so that a new threshold changes no other draw.
    lowered = {key: TINY[key] for key in TINY if random.Random(name + key).random() < 0.8}
    set_thresholds(monkeypatch, **lowered | {"table_objects_min": 0})
    chance = random.Random(name)
    history = ForgeHistory(tmp_path / "source", chance, chance.choice(list(ObjectFormat)), 24)
    store = PackStore(tmp_path / "data", history.object_format)
    refs = fill(store, history, storage, chance)
    trial = Trial(history, store, chance, tmp_path)
    for pack in store.packs.packs:
        if chance.random() < TABLE_SHARES[tables]:
            write_pack_changes(store.packs, pack)
    for view in views(refs, chance):
        trial.run(view)


def lines(oids, prefix=""):
    return "".join(f"{prefix}{oid.hex()}\n" for oid in oids).encode()


def names(oids):
    return sorted(oid.hex() for oid in oids)


def fill(store, history, storage, chance):
    """Pushes the history to `store`, and returns the refs."""
    refs = {}

    def scrambled(revisions):
        options = ["--objects", "--no-object-names", "--stdin"]
        listed = git_bytes("rev-list", *options, cwd=history.path, stdin=revisions)
        known = [oid for oid in history.objects if oid in store.packs]
        new = sorted(set(map(bytes.fromhex, listed.decode().split())).difference(known))
        return scrambled_pack(history.objects, new, known, chance, history.object_format)

    def push(updates, ofs_delta):
        options = ["--revs", "--stdout", "--thin", "--threads=1", "--no-reuse-delta"]
        options += ["--delta-base-offset"] * ofs_delta
        revisions = lines(oid for _, oid in updates) + lines(refs.values(), "^")
        if storage.endswith("scrambled"):
            pack = scrambled(revisions)
        else:
            pack = git_bytes("pack-objects", *options, cwd=history.path, stdin=revisions)
        if pack[8:12] != bytes(4):
            store.add(pack)
        refs.update(updates)

    updates = history.updates
    if storage.startswith("first_push"):
        push(updates, ofs_delta=storage == "first_push")
        return refs
    first = int(len(updates) * chance.choice([0.1, 0.5, 0.7]))
    cuts = [0, first, *sorted(chance.sample(range(first + 1, len(updates)), 6)), len(updates)]
    optimized_after = chance.choice([4, 7]) if storage == "optimized" else None
    for number, (start, end) in enumerate(itertools.pairwise(cuts)):
        push(updates[start:end], ofs_delta=chance.random() < 0.8)
        if number == optimized_after:
            consolidate(store, store.digests, head=refs[MAIN])
        if storage == "fork" and number == 3:
            # A fork has all packs of its source but few refs, so its pushes repeat stored objects.
            refs = {MAIN: chance.choice([oid for ref, oid in updates[:end] if ref == MAIN][-8:])}
            chance.shuffle(store.digests)
    if storage == "merged":
        for search in (False, True, True):
            start = chance.randrange(len(store.digests) - 1)
            pairs = store.digests[start : start + 2], chance.sample(store.digests, 2)
            consolidate(store, chance.choice(pairs), search)
    return refs


def views(refs, chance):
    """Yields the visible refs: all, all but pull requests, and what is left after deletions."""
    yield refs
    yield {ref: oid for ref, oid in refs.items() if not ref.startswith("pull/")}
    yield dict(chance.sample(list(refs.items()), 3))


@dataclass(frozen=True)
class Client:
    """What a client has. A partial one lacks some `promised` objects, and can fetch them later."""

    haves: tuple = ()
    shallow: tuple = ()
    filter: str | None = None
    objects: frozenset = frozenset()
    promised: frozenset = frozenset()


class Git:
    """Git's opinion on a history, and on the packs that a client gets."""

    def __init__(self, history, folder):
        self._history = history
        self._client = folder / "client"
        self._client_objects = frozenset()
        self._listed = {}
        history.init(self._client)

    def named(self, oids):
        """Returns these objects and what the tags among them lead to. No filter applies to them."""
        return {step for oid in oids for step in self._history.peeling(oid)}

    def reached(self, starts, shallow=(), spec=None):
        """Returns what `starts` reach above the `shallow` commits, and the filter `spec` keeps."""
        if spec and spec.startswith("combine:"):
            # In a combination, git does not read a tree again that it meets nearer to a root.
            first, second = spec.removeprefix("combine:").split("+")
            return self.reached(starts, shallow, first) & self.reached(starts, shallow, second)
        found = self.named(starts)
        groups = [found]
        if spec:  # with a filter, git overlooks a named tree that another start also has
            trees = found.intersection(self._history.of_type(TREE))
            groups = [found & self._history.parents.keys(), *([tree] for tree in trees)]
        lists = (self._list(frozenset(one), frozenset(shallow), spec) for one in groups if one)
        return frozenset(found.union(*lists))

    def _list(self, starts, shallow, spec):
        key = starts, shallow, spec
        if key not in self._listed:
            file = self._history.path / "ends"
            file.write_bytes(lines(shallow))
            words = ["--shallow-file", str(file), "rev-list", "--objects", "--no-object-names"]
            words += [f"--filter={spec}"] if spec else []
            listed = git_bytes(*words, "--stdin", cwd=file.parent, stdin=lines(sorted(starts)))
            self._listed[key] = set(map(bytes.fromhex, listed.decode().split()))
        return self._listed[key]

    def receive(self, answer, request, had):
        """Indexes an answer at a client that has exactly `had`. Returns the objects sent."""
        if request.thin_pack and had != self._client_objects:
            self._keep_only(had)
        file = self._client / "received.pack"
        file.unlink(missing_ok=True)
        file.with_suffix(".idx").unlink(missing_ok=True)
        options = ["--stdin", "--threads=1", "--no-rev-index", *["--fix-thin"] * request.thin_pack]
        git_bytes(
            "-c", "core.fsync=none", "index-pack", *options, str(file),
            cwd=self._client, stdin=answer,
        )  # fmt: skip
        object_format = self._history.object_format
        end = len(answer) - object_format.hash_bytes  # git appends the thin bases here
        assert answer == seal(answer[:end], object_format), "bytes follow the pack"
        pack = PackFile(file, file.with_suffix(".idx"), b"", object_format)
        sent = {oid: offset for oid, offset in pack.iter_oid_offsets() if offset < end}
        assert len(sent) == int.from_bytes(answer[8:12], "big"), "an object is sent twice"
        check_bases(answer, object_format, sent, ofs_delta=request.ofs_delta)
        return set(sent)

    def _keep_only(self, objects):
        folder = self._client / "objects/pack"
        for file in list(folder.iterdir()):
            file.unlink()
        if objects:
            git_bytes(
                "-c", "core.fsync=none", "pack-objects", "--window=0", str(folder / "pack"),
                cwd=self._history.path, stdin=lines(objects),
            )  # fmt: skip
        self._client_objects = objects


class Trial:
    """Draws requests to one stored repository, and checks the answers."""

    def __init__(self, history, store, chance, folder):
        self.history = history
        self.chance = chance
        self.git = Git(history, folder)
        self.context = JobContext(store.description())
        self.packs = store.packs
        self.out = folder / "answer"
        assert try_load_graphs(self.packs)

    def run(self, refs):
        """Tries all kinds of clients while only `refs` are visible."""
        chance = self.chance
        self.tips = list(dict.fromkeys(refs.values()))
        self.branches = [oid for ref, oid in refs.items() if ref.startswith("heads/")]
        self.tags = [
            (t, self.history.peeling(t)[-1]) for t in self.tips if t in self.history.targets
        ]
        self.visible = self.git.reached(self.tips)
        self.check_visibility()
        for client, requests in (
            (Client(), 8),
            (self.draw_client(), 3),
            (self.draw_client(), 3),
            (self.draw_client(spec=chance.choice(FILTERS)), 2),
            (self.draw_client(chance.randint(1, 4), self.draw_filter(0.25)), 4),
        ):
            for _ in range(requests):
                spec = client.filter or self.draw_filter(0.15 if client.haves else 0.5)
                request = self.draw_request(client, spec)
                with shown(request):
                    self.check_fetch(client, request, spec)
        remote = self.draw_client()
        request = self.draw_capabilities(self.some(self.tips, 6), remote)
        with shown(request):
            self.check_push(remote, replace(request, include_tag=False))

    def some(self, oids, count_max):
        return self.chance.sample(oids, min(len(oids), self.chance.randint(1, count_max)))

    def draw_filter(self, probability):
        return self.chance.choice(FILTERS) if self.chance.random() < probability else None

    def draw_client(self, depth=0, spec=None):
        """Draws a client that fetched earlier values of refs, which may be hidden by now."""
        history = self.history
        haves = self.some([oid for _, oid in history.updates], 3)
        level = self.git.named(haves) & history.parents.keys() if depth else set()
        above = set()
        for _ in range(depth - 1):
            above |= level
            level = {parent for oid in level for parent in history.parents[oid]} - above
        objects = self.git.reached(haves, level, spec)
        promised = self.git.reached(haves, level)
        unknown = self.chance.randbytes(len(haves[0]))
        return Client((*haves, unknown), tuple(sorted(level)), spec, objects, promised)

    def draw_request(self, client, spec):
        chance = self.chance
        commits = [oid for oid in self.history.parents if oid in self.visible]
        contents = [oid for oid in self.history.of_type(TREE, BLOB) if oid in self.visible]
        choices = [
            self.tips,
            self.branches,
            [oid for oid in self.tips if self.history.peeling(oid)[-1] in commits],
            self.some(self.tips, 3),
            self.some(commits, 2),
            self.some(commits[-5:], 1),
            self.some(contents, 5),
            self.branches + self.some(contents, 2),
        ]
        request = self.draw_capabilities(chance.choice(choices) or self.tips, client)
        depths = [0, 0, 0, INFINITE_DEPTH, INFINITE_DEPTH] if client.shallow else [0] * 12
        depth = chance.choice([*depths, 1, chance.randint(2, 5), chance.randint(6, 25)])
        may_be_relative = bool(client.shallow) and 0 < depth < INFINITE_DEPTH
        return replace(
            request,
            depth=depth,
            deepen_relative=may_be_relative and chance.random() < 0.4,
            filter=parse_filter(spec.encode()) if spec else None,
        )

    def draw_capabilities(self, wants, client):
        return FetchRequest(
            2,
            tuple(wants),
            client.haves,
            done=True,
            client_shallow=client.shallow,
            ofs_delta=self.chance.random() < 0.85,
            thin_pack=self.chance.random() < 0.8,
            include_tag=self.chance.random() < 0.5,
        )

    def check_visibility(self):
        """Checks the verdict on every object: its size is told only if a visible ref reaches it."""
        objects = self.history.objects
        oids = self.chance.sample(list(objects), len(objects))
        absent = self.chance.randbytes(len(oids[0]))
        hidden = [oid for oid in oids if oid not in self.visible]
        for oid in (*oids[:6], *hidden[:4], absent):
            request = FetchRequest(2, (self.tips[0], oid), done=True)
            refusal = pytest.raises(NotFound, match=oid.hex())
            with shown(request), contextlib.nullcontext() if oid in self.visible else refusal:
                Negotiate(request, self.tips, []).run(self.context)
        oids.append(absent)
        infos = ObjectInfos(tuple(oids), self.tips).run(self.context)
        told = {oid: info[0] for oid, info in zip(oids, infos, strict=True) if info is not None}
        assert not names(told.keys() ^ self.visible), "wrong verdict"
        assert told == {oid: len(objects[oid][1]) for oid in self.visible}

    def check_fetch(self, client, request, spec):
        git, parents = self.git, self.history.parents
        found = Negotiate(request, self.tips, []).run(self.context)
        if request.depth == INFINITE_DEPTH:
            assert set(found.unshallow) == self.visible.intersection(client.shallow)
        shallow = {*client.shallow, *found.shallow}.difference(found.unshallow)
        deeper = [parent for oid in found.unshallow for parent in parents[oid]]
        wanted = git.reached([*request.wants, *deeper], shallow, spec)
        needed = (wanted - client.promised) | (set(request.wants) - client.objects - parents.keys())
        tags = self.tags if request.include_tag else []
        for answer, exceeds_wants in self.answers(request, found, tags):
            sent = git.receive(answer, request, client.objects)
            followed = git.named(tag for tag, peeled in tags if peeled in sent)
            followed &= self.history.targets.keys()
            allowed = git.reached(self.tips, shallow, spec) if exceeds_wants else set()
            assert not names(sent - self.visible), "hidden"
            assert not names(needed - sent), "missing"
            assert not names(followed - sent - client.objects), "missing tags"
            assert not names(sent - wanted - followed - allowed), "not asked for"
            if not (client.shallow or request.depth):
                assert not names(sent & client.objects & parents.keys()), "commits sent again"

    def answers(self, request, found, tags):
        """Yields (pack, whether it exceeds the wants) of a worker, and of the edge if it can."""
        by_reference = self.chance.random() < 0.7
        yield self.build(BuildPack(request, found, self.tips, tags, self.out, by_reference))
        if found.common and not (request.filter or request.deepens or request.client_shallow):
            budget = ReadBudget(10_000, 1 << 30)
            with contextlib.suppress(TooMuchWork):
                yield (
                    run_with_budget(lambda: small_pack(self.packs, request, found, tags), budget),
                    False,
                )

    def build(self, job):
        self.out.unlink(missing_ok=True)
        built = job.run(self.context)
        answer = b"".join(file.read_bytes()[start:end] for file, start, end in built.parts)
        if not built.is_sealed:
            answer = seal(answer, self.history.object_format)
        assert built.pack_bytes == len(answer)
        assert built.objects == int.from_bytes(answer[8:12], "big")
        files = {file for file, _, _ in built.parts}
        assert built.packs == {pack.digest for pack in self.packs.packs if pack.path in files}
        if not job.by_reference:
            assert self.out.read_bytes() == answer
        return answer, built.exceeds_wants

    def check_push(self, remote, request):
        """Checks a push mirror's pack as Gerrit does: thin bases and omitted objects must come from
        the remote's tips or the parents of new commits, and not from older history."""
        git, parents = self.git, self.history.parents
        tips = list(request.wants)
        found = Negotiate(request, tips, []).run(self.context)
        new = (git.reached(tips) - remote.objects) & parents.keys()
        boundary = {parent for oid in new for parent in parents[oid]} - new
        usable = git.reached([*boundary, *found.common], shallow=parents)
        others = git.named(tips) - parents.keys()
        tags = others & self.history.targets.keys()
        needed = git.reached(new | (others - tags), shallow=parents) | tags
        answer, _ = self.build(BuildPack(request, found, tips, [], self.out, is_push=True))
        sent = git.receive(answer, request, usable)
        assert not names(needed - usable - sent), "missing"
        assert not names(sent - needed), "not asked for"


@contextlib.contextmanager
def shown(request):
    """Adds the request to the report of a failure."""
    try:
        yield
    except BaseException as error:
        for field, value in vars(request).items():
            if value:
                error.add_note(f"{field}: {names(value) if isinstance(value, tuple) else value}")
        raise
