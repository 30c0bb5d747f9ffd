"""The worker jobs that land pushes: they rebase or merge each push onto a branch, on top of the
result of the previous one.

A push is read with its own pack and the results before it, and gets a pack of only the objects that
its result needs. So nothing of a refused push reaches another push, or the repository.
"""

import functools
import io
import itertools
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import CorruptPack, LimitExceeded, PermissionDenied, Rejected
from quorepo.storage.git.objects.pack_entries import deflate, encode_header
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import CommitReader, tree_entry_pattern
from quorepo.storage.history.ancestors import Ancestors
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.merge_base import merge_bases
from quorepo.storage.history.revisions import shown
from quorepo.storage.history.rules.rule_jobs import NewPack, with_new
from quorepo.storage.history.rules.signed_commits import Signer, signature_problem
from quorepo.storage.operations.carried_edits import FileRule
from quorepo.storage.operations.conflicts import Conflict, first_warnings, folder_note
from quorepo.storage.operations.content_merges import ContentMerger
from quorepo.storage.operations.merging import Conflicts, Merge, combine
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.portability import unportable_paths
from quorepo.storage.operations.replays import Growth, Replay
from quorepo.storage.operations.threeway import ThreeWay
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TREE
from quorepo.storage.verify.ingest import IngestResult, index_in_progress
from quorepo.storage.verify.ingest_job import Ingest
from quorepo.storage.workers.jobs import Job, JobContext

_NAMED_MAX = 10  # files in a refusal
_HELD_BYTES_MAX = 256 * 1024  # a larger pack is verified from its file
_REBASE = "fetch, rebase and push again"
_REBASE_TO_SKIP = f"{_REBASE}; git then skips an exact copy, which you can cherry-pick again"
_TO_RETURN = "to land it again, make a new commit with another message"
_SIGNATURE = re.compile(rb"^gpgsig(-sha256)? ", re.MULTILINE)
_COMMITTER = re.compile(rb"^committer (.*>).*?( [+-]\d{4})?$", re.MULTILINE)
_AUTHOR = re.compile(rb"^author .*$", re.MULTILINE)
_ENCODING = re.compile(rb"^encoding (.*)$", re.MULTILINE)


class Pushed(Struct):
    """A verified push that waits to be rebased or merged onto a branch.

    If `merges` is set, the push is merged into the branch instead of rebased onto it.
    """

    tip: bytes
    packs: Sequence[NewPack]
    merges: bool = False


class Landed(Struct, tag=True):
    """The result of rebasing or merging a push onto a branch.

    The branch moves from `onto` to `tip`; the two are equal if the push brings nothing.
    """

    onto: bytes
    tip: bytes
    outcome: str  # fast_forward, rebased, merged or nothing_new
    skipped: int = 0  # commits that had landed before
    commits: list[tuple[bytes, bytes]] = []  # a pushed id or mark; the commit with its change
    pack: IngestResult | None = None
    needs_pushed_pack: bool = False
    holder: bytes = b""  # the commit with the push's last change, where that is not `tip`
    originals: dict[bytes, bytes] = {}  # the pushed id of each rebased commit
    warnings: list[str] = []


class NotLanded(Struct, tag=True):
    """The reason why a push cannot be rebased or merged onto the branch.

    The push was tried on top of the earlier pushes of the same job.
    """

    reason: str
    is_conflict: bool


class _Conflicted(Rejected):
    """Raised when a push conflicts with the branch."""


def _conflicted(commit: bytes, first: Sequence[Conflict], count: int) -> _Conflicted:
    listed = first[:_NAMED_MAX]
    more = f" and {count - len(listed)} more" if count > len(listed) else ""
    names = ", ".join(shown(one.path) + folder_note(one.other_path) for one in listed)
    return _Conflicted(f"commit {_short(commit)} conflicts in {names}{more}", next_step=_REBASE)


_OF_ONE_PUSH = (Rejected, _Conflicted, CorruptPack, LimitExceeded, PermissionDenied)


class _Branch:
    """The set of commits that a branch contains. One walk serves all pushes of a job."""

    def __init__(self, stored: PackSet, *tips: bytes) -> None:
        self._stored = stored
        self._get = CommitReader(stored).get
        self._ancestors = Ancestors((tip for tip in tips if tip in stored), self._get)
        self.added = set(tips)  # a former tip may have been pruned

    def __contains__(self, oid: bytes) -> bool:
        if oid in self.added:
            return True
        return oid in self._stored and bool(self._ancestors.find(oid, self._get, lambda: None))


class ListPushed(Job[list[dict[bytes, bytes]]]):
    """The job that lists, for each push that waits to land, its commits that the target branch
    lacks.

    Each commit maps to its `_mark`, a hash of the author and message that survives a rebase. If the
    push has no merge commits, its newest commit comes first.
    """

    name = "land"
    tip: bytes
    pushes: Sequence[Pushed]

    def run(self, context: JobContext) -> list[dict[bytes, bytes]]:
        """Returns, for each push to land, the commits that the target branch lacks."""
        stored = context.repository.open()
        branch, lists = _Branch(stored, self.tip), []
        for push in self.pushes:
            objects = NewObjects(with_new(context.repository, stored, push.packs))
            found: dict[bytes, bytes] = {}
            pending = [push.tip]
            while pending:
                if (oid := pending.pop()) not in found and oid not in branch:
                    found[oid] = _mark(objects, oid)
                    pending += objects.parents_of(oid)
            lists.append(found)
        return lists


class FindRemovals(Job[dict[bytes, bool]]):
    """The job that finds how commits that once landed have left a branch.

    The newest of `former_tips` that reaches such a commit decides, so a later deletion of the
    branch does not hide a force push.
    """

    name = "land"
    tip: bytes
    landed: Mapping[bytes, bytes]  # as in `LandPushes`
    former_tips: Mapping[bytes, bool] = {}  # whether the branch was deleted there; newest first

    def run(self, context: JobContext) -> dict[bytes, bool]:
        """Maps the keys of `landed` that the branch has lost to whether its deletion did that."""
        stored = context.repository.open()
        branch = _Branch(stored, self.tip)
        lost = [pushed for pushed, new in self.landed.items() if new not in branch]

        found: dict[bytes, bool] = {}
        for was_deleted, tips in itertools.groupby(self.former_tips, self.former_tips.__getitem__):
            former = _Branch(stored, *tips)
            for pushed in lost:
                if pushed not in found and (pushed in former or self.landed[pushed] in former):
                    found[pushed] = was_deleted
        return {pushed: found.get(pushed, False) for pushed in lost}


class LandPushes(Job[list[Landed | NotLanded]]):
    """The job that rebases or merges pushes onto a branch, one after another.

    It stops after the first push that needs a pack too large to embed in the Raft log entry, so it
    may return fewer results than there are pushes.
    """

    name = "land"
    has_long_result = True
    ref: bytes
    tip: bytes
    pushes: Sequence[Pushed]
    listed: Sequence[dict[bytes, bytes]]  # from `ListPushed`
    landed: Mapping[bytes, bytes]  # what earlier pushes recorded of these commits and marks
    now_s: int
    commits_max: int
    upload: Path
    folder: Path
    fsck: Mapping[str, str] | None = None
    signer: Signer | None = None
    file_rules: Sequence[FileRule] = ()

    def run(self, context: JobContext) -> list[Landed | NotLanded]:
        """Rebases or merges each push onto the branch in turn, and returns each one's result."""
        chain = _Chain(self, context)
        results: list[Landed | NotLanded] = []
        try:
            for push, listed in zip(self.pushes, self.listed, strict=True):
                try:
                    results.append(made := chain.add(push, listed))
                except Rejected as error:
                    # The other pushes may need no signature.
                    if type(error) not in _OF_ONE_PUSH and "signing_key" not in error.metadata:
                        raise  # it says something about this node, not about the push
                    results.append(NotLanded(str(error), isinstance(error, _Conflicted)))
                    continue
                if made.needs_pushed_pack or (made.pack and not made.pack.pack):
                    break
        finally:
            if exists(self.folder, on_error=False):
                shutil.rmtree(self.folder)
        return results

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.upload, index_in_progress(self.upload), self.folder]


class _Chain:
    """Puts pushes on top of a branch one by one, and tracks the resulting tip."""

    def __init__(self, job: LandPushes, context: JobContext) -> None:
        self._job = job
        self._context = context
        self._base = context.repository.open()
        self._branch = _Branch(self._base, job.tip)
        self._tip = job.tip
        self._landed = dict(job.landed)
        self._growths: dict[bytes, Growth] = {}

    def add(self, push: Pushed, listed: dict[bytes, bytes]) -> Landed:
        """Lands one push on the current tip. Raises Rejected, and then changes nothing."""
        packs = with_new(self._context.repository, self._base, push.packs)
        objects = NewObjects(packs, self._job.signer)

        # `listed` dates from before this job, whose earlier pushes may have added some of it.
        commits = [oid for oid in reversed(listed) if oid not in self._branch.added]
        done = [oid for oid in commits if oid in self._landed]  # by an earlier push
        todo = [oid for oid in commits if oid not in self._landed]

        self._check_kept(done)
        if not todo:
            tip = self._landed[push.tip] if push.tip in done else push.tip
            return Landed(self._tip, self._tip, "nothing_new", len(done), holder=tip)
        for oid in todo:
            self._check_no_copy(objects, oid, listed[oid])

        if any(self._tip in objects.parents_of(oid) for oid in commits):
            made = self._fast_forward(push, done)
        else:
            self._check_count(len(commits), done)
            made = self._combine(objects, push, todo, done)
        if not made.needs_pushed_pack:
            made.pack = self._pack(objects, made.tip)

        self._advance(made, commits)
        return made

    def _fast_forward(self, push: Pushed, done: Sequence[bytes]) -> Landed:
        """Accepts a push that contains the tip. Raises Rejected if part of it landed before."""
        if done:
            raise self._merged_again(done[-1])

        made = Landed(self._tip, push.tip, "fast_forward")
        # A large pack keeps its deltas.
        made.needs_pushed_pack = any(not pack.pack for pack in push.packs)
        return made

    def _check_count(self, count: int, done: Sequence[bytes]) -> None:
        """Raises Rejected if a push has too many commits to rebase or merge."""
        if count > self._job.commits_max:
            raise Rejected(
                f"the branch lacks {count} of the pushed commits, "
                f"api.rebase_commits_max is {self._job.commits_max}",
                next_step=_rebase_after(done[-1]) if done else _REBASE,
            )

    def _advance(self, made: Landed, pushed: Sequence[bytes]) -> None:
        """Makes a landed push's objects, tip and commits the base of the next push."""
        if made.pack and made.pack.pack:
            own = NewPack(made.pack.digest, made.pack.pack, made.pack.index)
            self._base = with_new(self._context.repository, self._base, [own])

        self._tip = made.tip
        self._landed.update(made.commits)
        if made.commits:
            self._branch.added.update(new for _, new in made.commits)
        else:  # a fast-forward or a merge keeps the pushed ids
            self._branch.added.update([*pushed, made.tip])

    def _combine(
        self, objects: NewObjects, push: Pushed, todo: Sequence[bytes], done: Sequence[bytes]
    ) -> Landed:
        try:
            if push.merges:
                made = self._merge(objects, push.tip, done)
            else:
                made = self._replay(objects, todo)
        except Rejected as error:
            if done and error.next_step:  # a plain rebase would replay the landed commits
                error.next_step = error.next_step.replace(_REBASE, _rebase_after(done[-1]))
            raise
        made.skipped = len(done)
        old, new = objects.tree_of(self._tip), objects.tree_of(made.tip)
        warnings = [*made.warnings, *unportable_paths(objects.history, old, new)]
        made.warnings = list(dict.fromkeys(warnings))  # a criss-cross merge already has them
        return made

    def _check_no_copy(self, objects: NewObjects, oid: bytes, mark: bytes) -> None:
        """Raises Rejected for a copy of a landed commit that would apply its change again. `git
        pull --rebase` gives a landed commit a new id, and so would undo its revert."""
        first, parents = self._landed.get(mark), objects.parents_of(oid)
        if first is None or len(parents) != 1:
            return
        if first in self._base:  # else a force push and a prune have removed it
            before, after = objects.tree_of(objects.parents_of(first)[0]), objects.tree_of(first)
            ours, pushed = objects.tree_of(parents[0]), objects.tree_of(oid)
            branch = objects.tree_of(self._tip)

            def changed(tree: bytes) -> object:
                return ThreeWay(objects, self._contents).merge(before, tree, after)

            if changed(ours) != pushed or changed(branch) == branch:  # another change, or harmless
                return
        short = _short(oid)
        raise Rejected(
            f"commit {short} repeats the commit that landed as {_short(first)}, with its author, "
            "date, message and change",
            next_step=f"drop it with `git rebase --onto {short}~ {short}`; {_TO_RETURN}",
        )

    def _merged_again(self, oid: bytes) -> Rejected:
        return Rejected(
            f"commit {_short(oid)} landed as {_short(self._landed[oid])}, and a merge in this push "
            "would bring it in a second time",
            next_step="fetch, and cherry-pick only your later commits onto the branch",
        )

    def _check_kept(self, done: Sequence[bytes]) -> None:
        """Raises Rejected if a commit that landed earlier is no longer on the branch. Skipping it
        would lose work, and replaying it could bring a secret back."""
        for oid in reversed(done):
            if (new := self._landed[oid]) not in self._branch:
                how = "was on the branch" if new == oid else f"landed as {_short(new)}"
                # After a prune, nothing shows whether a deleted branch had the commit.
                other = "a restore" if new in self._base else "a restore or a deletion"
                raise Rejected(
                    f"commit {_short(oid)} {how}, and a force push or {other} has taken it off "
                    "the branch since",
                    next_step=f"to drop it, {_rebase_after(oid)}; {_TO_RETURN}",
                )

    def _replay(self, objects: NewObjects, todo: Sequence[bytes]) -> Landed:
        for oid in reversed(todo):
            _check_replayable(objects, oid)
        tip, commits, originals = self._tip, [], {}
        below = objects.parents_of(todo[0])[0]
        known = below if below in self._branch else self._landed.get(below, below)
        replay = Replay(objects, self._contents, todo, tip, known, self._growths)
        warnings: list[str] = []
        for index, oid in enumerate(todo):
            trees = ThreeWay(objects, self._contents, self._job.file_rules, checks_folders=True)
            tree = replay.apply(trees, index, objects.tree_of(tip))
            if isinstance(tree, list):
                raise _conflicted(oid, tree, len(tree))
            warnings += trees.warnings
            if tree is not None:  # else the branch has the change
                replay.check_not_undone(oid, _REBASE_TO_SKIP)
                header, gap, message = objects.get(oid)[1].partition(b"\n\n")
                start = b"tree %b\nparent %b" % (tree.hex().encode(), tip.hex().encode())
                rest = _COMMITTER.sub(self._dated, header[len(start) :], count=1)
                content = start + rest + gap + message
                if objects.signer and _SIGNATURE.search(header):  # else it stays unsigned
                    content = objects.signer.signed(objects.packs, content, [oid], is_derived=True)
                tip = objects.add(COMMIT, content)
                originals[tip] = oid
                commits.append((_mark(objects, oid), tip))
            commits.append((oid, tip))
        outcome = "nothing_new" if tip == self._tip else "rebased"
        warnings = first_warnings(replay.warnings + warnings)
        return Landed(self._tip, tip, outcome, 0, commits, originals=originals, warnings=warnings)

    def _merge(self, objects: NewObjects, theirs: bytes, done: Sequence[bytes]) -> Landed:
        """Merges `theirs` into the tip. Landed commits count as common history, so the merge does
        not undo their reverts."""
        header = objects.get(theirs)[1].partition(b"\n\n")[0]
        committer, encoding = _COMMITTER.search(header), _ENCODING.search(header)
        bases = merge_bases(History(objects.packs), theirs, [self._tip, *done])
        if not bases:
            raise _unrelated()
        if done and bases[1:]:
            raise self._merged_again(done[-1])
        if committer is None:
            raise Rejected(f"commit {_short(theirs)} has no committer", next_step=_REBASE)
        who = self._dated(committer).removeprefix(b"committer ")
        branch = self._job.ref.removeprefix(b"refs/heads/")
        message = b"Merge commit '%b' into %b\n" % (theirs.hex().encode(), branch)
        if bases[1:]:
            self._job.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            spec = Merge(self._tip, theirs, "commit", who, who, message, checks_folders=True)
            merged = combine(objects, spec, self._job.folder / "crossed", self._job.file_rules)
            if isinstance(merged, Conflicts):
                raise _conflicted(theirs, merged.first, merged.count)
            tree, warnings = objects.tree_of(merged[0]), merged[1].get("warnings", [])
        else:
            trees = ThreeWay(objects, self._contents, self._job.file_rules, checks_folders=True)
            tree_of = objects.tree_of
            made = trees.merge(tree_of(bases[0]), tree_of(self._tip), tree_of(theirs))
            if not isinstance(made, bytes):
                raise _conflicted(theirs, made, len(made))
            trees.check_carried_edits()
            tree, warnings = made, first_warnings(trees.warnings)
        parents = [self._tip, theirs]
        tip = objects.add_commit(
            tree, parents, who, who, message, encoding[1] if encoding else b"", is_derived=True
        )
        return Landed(self._tip, tip, "merged", warnings=warnings)

    def _dated(self, committer: re.Match[bytes]) -> bytes:
        return b"committer %b %d%b" % (committer[1], self._job.now_s, committer[2] or b" +0000")

    @functools.cached_property
    def _contents(self) -> ContentMerger:
        self._job.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        return ContentMerger(self._job.folder / "contents")

    def _pack(self, objects: NewObjects, tip: bytes) -> IngestResult | None:
        """Verifies the objects that `tip` needs and the branch so far lacks, like a push."""
        oids = self._lacking(objects, tip)
        if not oids:
            return None
        upload, hasher = self._job.upload, self._base.object_format.new_hash()
        is_small = sum(map(objects.size, oids)) <= _HELD_BYTES_MAX
        with io.BytesIO() if is_small else upload.open("xb") as file:
            file.write(piece := b"PACK" + (2).to_bytes(4, "big") + len(oids).to_bytes(4, "big"))
            hasher.update(piece)
            for kind, content in map(objects.get, oids):
                file.write(piece := encode_header(kind, len(content)) + deflate(content))
                hasher.update(piece)
            file.write(hasher.digest())
            held = file.getvalue() if isinstance(file, io.BytesIO) else b""
        job = Ingest(upload, [(self._job.ref, tip)], self._job.fsck, held=held)
        return job.against(self._base, self._context).pack

    def _lacking(self, objects: NewObjects, tip: bytes) -> list[bytes]:
        base = self._base
        pushed = PackSet(objects.packs.packs[len(base.packs) :], base.object_format)
        entries = tree_entry_pattern(base.object_format.hash_bytes).findall
        found, seen, pending = [], set(), [(tip, COMMIT)]
        while pending:
            oid, kind = pending.pop()
            if oid in seen:
                continue
            seen.add(oid)
            # The repository may have hundreds of packs, so it is asked last.
            if not (objects.is_new(oid) or (oid in pushed and oid not in base)):
                continue
            found.append(oid)
            if kind == COMMIT:
                pending += [(parent, COMMIT) for parent in objects.parents_of(oid)]
                pending.append((objects.tree_of(oid), TREE))
            elif kind == TREE:
                below = ((entry, KIND_OF[mode]) for mode, entry in entries(objects.get(oid)[1]))
                pending += [entry for entry in below if entry[1] != COMMIT]  # no submodules
        return found


def _check_replayable(objects: NewObjects, oid: bytes) -> None:
    parents = objects.parents_of(oid)
    if not parents:
        raise _unrelated()
    is_signed = _SIGNATURE.search(objects.get(oid)[1].partition(b"\n\n")[0])
    if is_signed and objects.signer and not parents[1:]:
        if problem := signature_problem(objects.packs, oid, objects.signer.keyring):
            raise Rejected(
                f"the branch has moved, and the server does not sign commit {_short(oid)} again: "
                f"{problem}",
                next_step=_REBASE,
            )
    elif is_signed or parents[1:]:
        raise Rejected(
            f"commit {_short(oid)} is {'signed' if is_signed else 'a merge'}, and the branch has "
            "moved; the server does not rewrite such a commit",
            next_step=f"push with `-o land=merge`, or {_REBASE}",
        )


def _mark(objects: NewObjects, oid: bytes) -> bytes:
    """Hashes a commit's author, author date and message, which survive every rebase."""
    header, _, message = objects.get(oid)[1].partition(b"\n\n")
    hasher = objects.packs.object_format.new_hash()
    hasher.update(b"\n".join([*_AUTHOR.findall(header), message]))
    return hasher.digest()


def _rebase_after(oid: bytes) -> str:
    return f"fetch, run `git rebase --onto REMOTE/BRANCH {_short(oid)}` and push again"


def _unrelated() -> Rejected:
    return Rejected("the pushed commits have no history in common with the branch")


def _short(oid: bytes) -> str:
    return oid.hex()[:12]
