"""The worker jobs that make commits and tags, and verify the new objects like a pushed pack."""

import dataclasses
import io
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import CorruptPack, LimitExceeded, Rejected
from quorepo.storage.git.builder.reached_job import ReachabilityCheck
from quorepo.storage.git.tables.fork_reach import ReachableOnly, RefValues
from quorepo.storage.history.history_jobs import cached_history
from quorepo.storage.history.log.merge_base import merge_bases
from quorepo.storage.history.revisions import shown
from quorepo.storage.history.rules.signed_commits import Signer
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.limits import StorageLimits
from quorepo.storage.operations.carried_edits import FileRule
from quorepo.storage.operations.conflicts import Texts
from quorepo.storage.operations.files import Action, edit, message_warnings
from quorepo.storage.operations.foreign_objects import write_needed_objects
from quorepo.storage.operations.merging import (
    CleanMerge,
    Conflicts,
    Merge,
    OperationResponse,
    Pick,
    Rebase,
    check_merge,
    combine,
)
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.patching import ApplyPatch
from quorepo.storage.operations.portability import unportable_paths
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.verify.fsck_policy import FsckPolicy
from quorepo.storage.verify.ingest import IngestResult, index_in_progress, ingest_bytes
from quorepo.storage.verify.ingest_job import Ingest
from quorepo.storage.workers.jobs import Job, JobContext

_FSCK_WARNINGS_MAX = 5  # they are stored in the log


class FileAction(Struct):
    """One file change of a new commit, with its content given as a byte range (start, end) of the
    uploaded data; otherwise like `Action`.
    """

    kind: str
    path: bytes
    previous_path: bytes = b""
    mode: int = 0
    content: tuple[int, int] | None = None
    expected: bytes = b""

    def with_content(self, whole: bytes) -> Action:
        """Returns this file change with its content sliced out of the uploaded data `whole`."""
        content = None if self.content is None else whole[slice(*self.content)]
        return Action(self.kind, self.path, self.previous_path, self.mode, content, self.expected)


class CommitFiles(Struct, tag=True):
    """The operation that creates a commit by applying file changes to the commit `base`."""

    base: bytes | None
    actions: list[FileAction]
    content_file: Path | None
    small_content: bytes  # used when there is no file
    author: bytes
    committer: bytes
    message: bytes
    allow_empty: bool
    apply_attributes: bool = False
    other_parents: Sequence[bytes] = ()

    def read(self, action: int, offset: int, count: int) -> bytes:
        """Reads `count` bytes at `offset` of the content that was uploaded for the commit's file
        change number `action`. Blocks.
        """
        start, end = self.actions[action].content or (0, 0)
        start, end = start + offset, min(end, start + offset + count)
        if self.content_file is None:
            return self.small_content[start:end]
        with self.content_file.open("rb") as file:
            file.seek(start)
            return file.read(end - start)

    def make(self, objects: NewObjects) -> OperationResult:
        """Applies the file changes, and adds the new blobs, trees and commit to `objects`."""
        old_tree = objects.tree_of(self.base) if self.base else None
        content = self.content_file.read_bytes() if self.content_file else self.small_content
        actions = [action.with_content(content) for action in self.actions]
        tree, warnings, lfs_files = edit(
            objects, old_tree, actions, self.other_parents, converts=self.apply_attributes
        )
        if tree == old_tree and not (self.allow_empty or self.other_parents):
            raise Rejected(
                "the commit would change nothing",
                next_step="set allow_empty to allow that",
                needs_field="allow_empty",
            )
        warnings += unportable_paths(objects.history, old_tree, tree)
        warnings += message_warnings(self.message)
        parents = [self.base, *self.other_parents] if self.base else []
        commit = objects.add_commit(tree, parents, self.author, self.committer, self.message)
        if self.apply_attributes:
            objects.keep_only(commit)
        answer: OperationResponse = {"commit": commit.hex(), "tree": tree.hex()}
        if warnings:
            answer["warnings"] = warnings
        return OperationResult(commit, answer, lfs_files)


class MakeTag(Struct, tag=True):
    """The operation that creates an annotated tag."""

    target: bytes
    name: bytes
    tagger: bytes
    message: bytes

    def make(self, objects: NewObjects) -> OperationResult:
        """Adds the annotated tag to `objects`, and returns its id and the client's response."""
        tag = objects.add_tag(self.target, self.name, self.tagger, self.message)
        return OperationResult(tag, {"oid": tag.hex(), "target": self.target.hex()})


class Fetch(Struct, tag=True):
    """The operation that points a ref at an object which is copied from another repository. It
    creates no object.
    """

    oid: bytes

    def make(self, objects: NewObjects) -> tuple[bytes, OperationResponse]:
        """Returns the id of the object that is copied from another repository, as the ref's new
        value, with the response for the client; it creates no object.
        """
        return self.oid, {"oid": self.oid.hex()}


Operation = Fetch | CommitFiles | ApplyPatch | MakeTag | Merge | Pick | Rebase


class OperationResult(Struct, tag=True):
    """The result of a server-side commit, tag or merge: the ref's new value, and the pack of any
    new objects.
    """

    oid: bytes
    answer: OperationResponse
    lfs_files: dict[int, Pointer] = field(default_factory=dict)  # by the action with the content
    pack: IngestResult | None = None


class RunOperation(Job[OperationResult | Conflicts]):
    """The job that runs an operation, such as a commit or a merge, and packs its new objects.

    It raises an error if the operation is refused, or if the new pack fails the checks of `Ingest`.
    """

    name = "operate"
    is_patient = True
    operation: Operation
    ref: bytes
    upload: Path
    folder: Path  # a merge creates and removes it
    fsck: Mapping[str, str] | None = None
    fork: RefValues | None = None  # of a fork that gets objects of a source
    reserve_bytes: int = 0  # of the disk, which the objects of a source must leave free
    signer: Signer | None = None
    file_rules: Sequence[FileRule] = ()  # of `ref`
    keeps: bytes | None = None  # the value of `ref`, if a tag must stay and a branch only advance
    own_urls: Sequence[str] = ()  # see `NewObjects`

    def run(self, context: JobContext) -> OperationResult | Conflicts:
        """Runs a commit, tag, merge or similar operation, and returns the ref's new value with a
        verified pack, or the conflicts.
        """
        stored = cached_history(context.repository)
        objects = NewObjects(stored.objects, self.signer, stored)
        objects.own_urls = self.own_urls
        if isinstance(self.operation, CommitFiles | MakeTag):
            made = self.operation.make(objects)
        elif isinstance(self.operation, Fetch | ApplyPatch):
            made = OperationResult(*self.operation.make(objects))
        else:
            combined = combine(objects, self.operation, self.folder, self.file_rules)
            if isinstance(combined, Conflicts):
                return combined
            made = OperationResult(*combined)
        self._check_kept(objects, made.oid)

        # The pack is verified against the repository alone, so it never depends on the source.
        own = dataclasses.replace(context, repository=replace(context.repository, source=None))
        try:
            with self.upload.open("x+b") as file:
                if context.repository.source is None:
                    count = objects.write_pack(file)
                else:
                    usable, disk = self._usable(own), DiskReserve(self.upload, self.reserve_bytes)
                    count = write_needed_objects(file, objects, made.oid, usable, disk, own.limits)
            if count:
                ingest = Ingest(self.upload, [(self.ref, made.oid)], self.fsck, fork=self.fork)
                if context.repository.source is None:  # else they may be trees of the source
                    ingest.base_trees = objects.base_trees()
                made.pack = ingest.run(own).pack
                _pass_on_warnings(made.pack, made.answer)
        finally:
            self.upload.unlink(missing_ok=True)
        return made

    def _check_kept(self, objects: NewObjects, new: bytes) -> None:
        """Raises Rejected if the value `new` would move the tag, or drop commits of the branch."""
        if self.keeps is None or self.keeps == new:
            return
        option = "force" if isinstance(self.operation, Fetch) else "that id as expected_oid"
        if self.ref.startswith(b"refs/tags/"):
            raise Rejected(
                f"the tag {shown(self.ref)} exists with another value, {self.keeps.hex()}",
                unchanged=True,
                next_step=f"use another name, or pass {option} to move a tag that clones may have",
            )
        if not _reaches(objects, new, self.keeps):
            raise Rejected(
                f"this is no fast-forward: the branch is at {self.keeps.hex()}, which the "
                "result does not contain",
                unchanged=True,
                next_step=f"merge into the branch, or pass {option} to drop its commits",
            )

    def _usable(self, own: JobContext) -> PackSet:
        """Returns the stored objects, without those that a fork never reached."""
        stored = own.repository.open()
        if self.fork is None:
            return stored
        return ReachableOnly(stored, ReachabilityCheck(own, stored, self.fork))

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.upload, index_in_progress(self.upload), self.folder]


class Refused(Struct, tag=True):
    """The result of a merge's dry run if the real merge would fail with an error other than
    conflicts.
    """

    message: str


class CheckMerge(Job[CleanMerge | Conflicts | Refused]):
    """The job for a merge's dry run: it merges and verifies the result as a real merge does, but
    stores nothing.
    """

    name = "operate"
    is_patient = True
    operation: Merge | Pick
    folder: Path
    texts: Texts | None = None
    fsck: Mapping[str, str] | None = None

    def run(self, context: JobContext) -> CleanMerge | Conflicts | Refused:
        """Merges without storing anything, and returns the result, the conflicts or the refusal."""
        stored = cached_history(context.repository)
        objects = NewObjects(stored.objects, stored=stored)
        file = io.BytesIO()
        try:
            found = check_merge(objects, self.operation, self.folder, self.texts)
            if isinstance(found, CleanMerge) and objects.write_pack(file):
                tips, fsck = [(b"refs/heads/merged", found.tip)], FsckPolicy(self.fsck)
                pack = ingest_bytes(
                    file.getvalue(), objects.packs, tips, context.limits, fsck, objects.base_trees()
                )
                _pass_on_warnings(pack, found.answer)
        except Rejected as error:
            if type(error) not in (Rejected, CorruptPack, LimitExceeded):
                raise  # it says something about this node, not about the merge
            return Refused(str(error))
        return found

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.folder]


def run_small_operation(
    packs: PackSet,
    ref: bytes,
    operation: CommitFiles | MakeTag,
    limits: StorageLimits,
    fsck: FsckPolicy,
) -> OperationResult:
    """Creates a small commit or tag in memory, without a worker, with the same result as the worker
    job `RunOperation`. Call it inside `read_budget.run_with_budget`.

    Raises TooMuchWork when the operation is too large for that, or a pack is not open.
    """
    objects = NewObjects(packs)
    made = operation.make(objects)
    file = io.BytesIO()
    if objects.write_pack(file):
        tips = [(ref, made.oid)]
        made.pack = ingest_bytes(file.getvalue(), packs, tips, limits, fsck, objects.base_trees())
        if made.pack is None:
            raise TooMuchWork
        _pass_on_warnings(made.pack, made.answer)
    return made


def _reaches(objects: NewObjects, tip: bytes, ancestor: bytes) -> bool:
    """Returns whether a commit, which may be new, has a stored commit in its history."""
    stored, pending = [], [tip]
    while pending:
        if objects.is_new(oid := pending.pop()):
            pending += objects.parents_of(oid)
        else:
            stored.append(oid)
    return any(ancestor in merge_bases(objects.stored, ancestor, [oid]) for oid in stored)


def _pass_on_warnings(pack: IngestResult | None, answer: OperationResponse) -> None:
    """Adds to the response the warnings that a push of these objects would get."""
    if pack and pack.warnings:
        answer["warnings"] = [*answer.get("warnings", ()), *pack.warnings[:_FSCK_WARNINGS_MAX]]
