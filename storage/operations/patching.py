"""Makes commits of a patch, as `git apply --cached` and `git am` do, or refuses all of it.

A content comes only from the patch and from the tree that it changes. Git also takes a blob by the
id that a binary patch names; here that would show objects which the caller may not read.
"""

import bisect
import itertools
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from dulwich.errors import ApplyDeltaError
from msgspec import Struct

from quorepo.storage.errors import InvalidArgument, LimitExceeded, Rejected
from quorepo.storage.git.objects.tree_modes import FILE, FOLDER, GITLINK, TYPE_BITS
from quorepo.storage.history.revisions import shown
from quorepo.storage.operations.clones import (
    WRITE_LFS_FILE,
    check_checkout,
    check_pointers,
    dirty_files,
    pointers_moved_out,
)
from quorepo.storage.operations.conflicts import first_warnings
from quorepo.storage.operations.edited_tree import Entry
from quorepo.storage.operations.files import check_path, message_warnings, submodule_commit
from quorepo.storage.operations.merging import OperationResponse
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.patch_mails import (
    file_patches_of_mail,
    is_mail,
    read_mail,
    split_mails,
)
from quorepo.storage.operations.patch_text import (
    FilePatch,
    Hunk,
    file_patches,
    undo_windows_encoding,
)
from quorepo.storage.operations.portability import unportable_paths
from quorepo.storage.operations.rewriting import rewritten
from quorepo.storage.packs.pack_set import apply_delta_bytes, delta_sizes
from quorepo.storage.packs.packfile import BLOB, TREE

_SUBMODULE = re.compile(rb"Subproject commit (.*?)(?:-dirty)?\n")
_LINE = re.compile(rb".*\n|.+")
_COMPARED_LINES_MAX = 100_000_000  # in the search for hunks that have moved: some seconds
_PLACES_SHOWN_MAX = 5
_REMAKE = "make the patch again, on the commit that it is applied to"


class ApplyPatch(Struct, tag=True):
    """The operation that applies a patch and commits the result.

    With `author` it makes one commit. Otherwise it makes one for each mail of a patch series.
    """

    parents: list[bytes]  # of the first commit; the patch changes the tree of the first parent
    content_file: Path | None
    small_content: bytes  # used when there is no file
    author: bytes
    committer: bytes
    message: bytes
    allow_empty: bool
    commits_max: int
    files_max: int
    bytes_max: int
    unambiguous: bool = False  # trusts no line number without a matching `index` line

    def make(self, objects: NewObjects) -> tuple[bytes, OperationResponse]:
        """Commits the patch, and returns the new tip and the answer. Raises InvalidArgument (a
        corrupt patch), LimitExceeded, Rejected (it does not apply)."""
        content = self.content_file.read_bytes() if self.content_file else self.small_content
        text, was_converted = undo_windows_encoding(content)
        patcher = _Patcher(objects, self, was_converted)
        old_tree = patcher.tree
        if self.author:
            diffs = (
                map(file_patches_of_mail, self._mails(text))
                if is_mail(text)
                else [file_patches(text)]
            )
            files = itertools.chain.from_iterable(diffs)
            # An empty commit has no diff. Other text without a diff is a mistake of the caller.
            patcher.commit(files, self.author, self.message, needs_diff=bool(text.strip()))
        else:
            self._commit_mails(patcher, text)
        (tip,) = patcher.parents
        answer: OperationResponse = {"commit": tip.hex(), "tree": patcher.tree.hex()}
        warnings = first_warnings(patcher.warnings)
        if dirty := dirty_files(objects.history, patcher.tree, patcher.changed):
            merged = [objects.tree_of(commit) for commit in self.parents[1:]]
            check_pointers(
                objects, patcher.tree, patcher.changed, old_tree, merged, patcher.old_path,
                next_step=f"leave it out of the patch, and {WRITE_LFS_FILE}",
            )  # fmt: skip
        warnings += dirty
        old_paths = {path: patcher.old_path(path) for path in patcher.changed}
        warnings += pointers_moved_out(objects.history, patcher.tree, old_paths, old_tree)
        warnings += unportable_paths(objects.history, old_tree, patcher.tree)
        if warnings:
            answer["warnings"] = warnings
        objects.keep_only(tip)
        return tip, answer

    def _mails(self, text: bytes) -> list[bytes]:
        mails = list(itertools.islice(split_mails(text), self.commits_max + 1))
        if len(mails) > self.commits_max:
            raise _over("mails", "api.rebase_commits_max", self.commits_max)
        return mails

    def _commit_mails(self, patcher: _Patcher, text: bytes) -> None:
        mails = self._mails(text)
        for number, raw in enumerate(mails, 1):
            try:
                mail = read_mail(raw, now=self.committer.rpartition(b"> ")[2])
                patcher.commit(mail.files, mail.author, mail.message)
            except Rejected as error:
                error.message = f"mail {number} of {len(mails)}: {error.message}"
                raise


class _Patcher:
    """Applies diffs as a chain of commits. The limits count for all of them together."""

    def __init__(self, objects: NewObjects, spec: ApplyPatch, was_converted: bool) -> None:
        self._objects = objects
        self._spec = spec
        self._was_converted = was_converted
        self._files_left, self._bytes_left = spec.files_max, spec.bytes_max
        self._compared_lines = 0
        self.parents = spec.parents
        self.tree = objects.tree_of(spec.parents[0]) if spec.parents else objects.add(TREE, b"")
        self.changed: dict[bytes, Entry | None] = {}
        self.warnings: list[str] = []
        self._old_paths: dict[bytes, bytes] = {}

    def old_path(self, path: bytes) -> bytes:
        """Returns a file's path before the renames of all diffs."""
        return self._old_paths.get(path, path)

    def commit(
        self, diff: Iterator[FilePatch], author: bytes, message: bytes, *, needs_diff: bool = False
    ) -> None:
        spec, objects = self._spec, self._objects
        files = list(itertools.islice(diff, self._files_left + 1))
        self._files_left -= len(files)
        if self._files_left < 0:
            raise _over("files", "api.commit_files_max", spec.files_max)
        if not files and (needs_diff or not spec.allow_empty):
            raise InvalidArgument(
                "the patch holds no diff",
                next_step="send a unified diff without colors, and leave out a cover letter",
            )
        self._settle_prefixes(files)
        changed = self._changes(files)
        tree, in_the_way = rewritten(objects, self.tree, changed)
        if in_the_way:
            raise Rejected(f"path {shown(in_the_way[0])} would be both a file and a folder")
        if tree == self.tree and len(self.parents) < 2 and not spec.allow_empty:
            raise Rejected(
                "the commit would change nothing",
                next_step="set allow_empty to allow that",
                needs_field="allow_empty",
            )
        check_checkout(objects, changed)
        self.warnings += message_warnings(message)
        self.changed |= changed
        renames = (file for file in files if file.kind == "rename")
        self._old_paths |= {file.path: self.old_path(file.old_path) for file in renames}
        self.tree = tree
        self.parents = [objects.add_commit(tree, self.parents, author, spec.committer, message)]

    def _settle_prefixes(self, files: list[FilePatch]) -> None:
        """Decides whether `src/file` means `file`, which git assumes even if both exist."""
        prefixes = {file.prefix for file in files if not file.prefix_may_be_folder}
        ambiguous = [file for file in files if file.prefix_may_be_folder]
        # The tree cannot decide for a new file, so it follows the other files.
        for file in sorted(ambiguous, key=lambda file: file.may_be_new):
            whole = file.prefix + file.path
            is_whole, is_short = bool(self._entry(whole)), bool(self._entry(file.path))
            if file.may_be_new or (is_whole and is_short):
                is_whole, is_short = b"" in prefixes, file.prefix in prefixes
                if is_whole == is_short:
                    raise InvalidArgument(
                        f"the patch is ambiguous: it may mean {shown(whole)} or {shown(file.path)}",
                        next_step="begin the old paths with `a/`, and the new paths with `b/`",
                    )
            if not is_short:
                file.old_path = file.path = whole
            prefixes.add(file.prefix if is_short else b"")

    def _changes(self, files: list[FilePatch]) -> dict[bytes, Entry | None]:
        """Applies a diff, and returns the new entry of each path; None for a removed path. Renames
        and copies read the old tree, so two files can swap."""
        leaving = {file.old_path for file in files if file.kind in ("delete", "rename")}
        written: dict[bytes, Entry] = {}
        for file in files:
            check_path(file.old_path)
            check_path(file.path)
            old = None if file.kind == "create" else self._entry(file.old_path)
            if file.kind == "change":
                if file.path in leaving:
                    raise _misfit(file, "the patch also deletes or renames it")
                old = written.get(file.path, old)
                if old is None and file.may_be_new:
                    file.kind, file.mode = "create", FILE
            elif file.kind != "delete" and (
                file.path in written or (file.path not in leaving and self._entry(file.path))
            ):
                raise _misfit(file, "it already exists")
            if old is None and file.kind != "create":
                raise _misfit(file, f"there is no file {shown(file.old_path)}")
            if new := self._patched(file, old):
                written[file.path] = new
        return {**dict.fromkeys(leaving), **written}

    def _entry(self, path: bytes) -> Entry | None:
        found = self._objects.history.entry(self.tree, path.split(b"/"))
        return found if found and found[0] != FOLDER else None

    def _patched(self, file: FilePatch, old: Entry | None) -> Entry | None:
        """Applies one file's patch to its `old` entry. Returns the new one; None if deleted."""
        old_mode, old_id = old or (file.mode, b"")
        mode = _new_mode(file, old_mode)
        if file.kind not in ("create", "delete") and not (file.hunks or file.binary):
            if file.old_id != file.new_id:
                raise _misfit(file, "its content changes, but the patch has no hunk")
            return mode, old_id

        has_full_id = len(file.new_id) == 2 * len(self.tree)
        is_made_for = _is_made_for(file, old)
        if file.binary and not (is_made_for and has_full_id):
            raise _misfit(file, "the binary patch was made for another content")
        before = self._content(old)
        if file.binary:
            content = self._inflated(file, before)
        else:
            content = self._with_hunks(file, before, is_made_for=is_made_for)

        if file.kind == "delete":
            if content:
                raise _misfit(file, "it has more content than the patch deletes")
            return None
        if mode == GITLINK:
            found = _SUBMODULE.fullmatch(content)
            return mode, submodule_commit(self._objects, file.path, found[1] if found else b"")

        self._spend(max(0, len(content) - len(before)))
        oid = self._objects.add(BLOB, content)
        self._check_new_id(file, old, oid)
        return mode, oid

    def _check_new_id(self, file: FilePatch, old: Entry | None, oid: bytes) -> None:
        """Raises Rejected if the patch's `index` line shows that the new blob `oid` is damaged."""
        # People edit hunks and leave the ids, so the ids count only where nothing else decides.
        needs_proof = self._was_converted or not file.hunks
        if needs_proof and _is_made_for(file, old) and not oid.hex().startswith(file.new_id):
            raise Rejected(
                f"the patch of {shown(file.path)} does not give the content that its `index` names",
                next_step="write it with git's --output, so that no program changes its bytes",
            )

    def _content(self, entry: Entry | None) -> bytes:
        if entry is None:
            return b""
        if entry[0] == GITLINK:
            return b"Subproject commit %b\n" % entry[1].hex().encode()
        self._spend(self._objects.size(entry[1]))
        return self._objects.get(entry[1])[1]

    def _spend(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise _over("bytes in its files", "api.commit_bytes_max", self._spec.bytes_max)

    def _inflated(self, file: FilePatch, before: bytes) -> bytes:
        assert file.binary is not None
        size = file.binary.size
        try:
            if size <= self._spec.bytes_max:
                data = zlib.decompressobj().decompress(file.binary.deflated, size + 1)
                if len(data) != size:
                    raise zlib.error
                size = delta_sizes(data)[1] if file.binary.is_delta else size
            if size > self._spec.bytes_max:
                raise _over("bytes in its files", "api.commit_bytes_max", self._spec.bytes_max)
            return apply_delta_bytes(before, data) if file.binary.is_delta else data
        except zlib.error, IndexError, ApplyDeltaError:
            raise InvalidArgument(f"the binary patch of {shown(file.path)} is damaged") from None

    def _with_hunks(self, file: FilePatch, before: bytes, *, is_made_for: bool) -> bytes:
        """Returns a file's content after its hunks. Raises Rejected."""
        original: list[bytes] = _LINE.findall(before)
        lines, warnings = list(original), []
        # No hunk may match what an earlier hunk wrote, so None stands for those lines here.
        untouched: list[bytes | None] = list(lines)
        old_numbers = list(range(1, len(lines) + 2))
        for number, hunk in enumerate(file.hunks, 1):
            name = _hunk_name(file, number)
            at = self._find(name, hunk, untouched)
            if hunk.old and (found := old_numbers[at]) != hunk.old_start:
                named = bisect.bisect_left(old_numbers, hunk.old_start)
                fits_there = untouched[named : named + len(hunk.old)] == hunk.old
                if is_made_for and fits_there and _ends_line(hunk):
                    at = named  # git goes by the new line number, which an edit may have outdated
                else:
                    warnings.append(f"{name} was applied at line {found}")
            span = slice(at, at + len(hunk.old))
            lines[span] = hunk.new
            untouched[span] = [None] * len(hunk.new)
            old_numbers[span] = [old_numbers[at]] * len(hunk.new)

        # In a changed file, other lines that equal a hunk's may have moved to its line number.
        # So only an unchanged file lets that number choose among several places.
        may_have_changed = not is_made_for and (file.old_id or self._spec.unambiguous)
        if warnings or may_have_changed:
            self._check_unique(file, original)
        self.warnings += warnings
        return b"".join(lines)

    def _find(self, name: str, hunk: Hunk, lines: list[bytes | None]) -> int:
        """Returns the index at which a hunk fits. Raises Rejected."""
        at = next(self._fits(hunk.old, lines, _places(hunk, last=len(lines) - len(hunk.old))), None)
        if at is not None:
            return at
        everywhere = range(len(lines) - len(hunk.old) + 1)
        places = list(itertools.islice(self._fits(hunk.old, lines, everywhere), 2))
        # A hunk that only adds lines would fit again after it was applied.
        removes_lines = not set(hunk.old) <= set(hunk.new)
        if self._spec.unambiguous and len(places) == 1 and removes_lines and _ends_line(hunk):
            return places[0]
        if not hunk.has_context:
            why = "it has no lines of context, and is not the whole file"
        elif not places:
            why = "the file does not have its lines"
        elif hunk.old_start <= 1 and places[0]:
            why = "it names the start of the file, but its lines are further down"
        else:
            why = "it has no context below its change, and its lines do not end the file"
        raise Rejected(f"{name} does not apply: {why}", next_step=_REMAKE)

    def _check_unique(self, file: FilePatch, lines: list[bytes]) -> None:
        """Raises Rejected if a hunk fits in several places of a file, or only in a twin of the
        place that it has already changed.
        """
        # A hunk is tried only where its rarest line is. A lock file can have a thousand hunks.
        indexes: dict[bytes, list[int]] = {
            line: [] for hunk in file.hunks for line in (*hunk.old, *hunk.new)
        }
        for index, line in enumerate(lines):
            if line in indexes:
                indexes[line].append(index)

        def places_of(wanted: list[bytes]) -> list[int]:
            rarest = min(wanted, key=lambda line: len(indexes[line]))
            offset = wanted.index(rarest)
            starts = (index - offset for index in indexes[rarest] if index >= offset)
            return list(itertools.islice(self._fits(wanted, lines, starts), _PLACES_SHOWN_MAX + 1))

        for number, hunk in enumerate(file.hunks, 1):
            if not hunk.old:  # it applies only to an empty file
                continue
            name, places = _hunk_name(file, number), places_of(hunk.old)
            if len(places) > 1:
                raise _ambiguous(name, places)

            # A result that consists of context alone may be anywhere by chance.
            if places and places[0] + 1 != hunk.old_start and not set(hunk.new) <= set(hunk.old):
                for at in places_of(hunk.new):
                    if abs(at - places[0]) >= len(hunk.old):
                        raise Rejected(
                            f"{name} fits at line {places[0] + 1}, but the file already has its "
                            f"result at line {at + 1}",
                            next_step=f"check whether it was applied before; if not, {_REMAKE}",
                        )

    def _fits(
        self, old: list[bytes], lines: Sequence[bytes | None], places: Iterable[int]
    ) -> Iterator[int]:
        for at in places:
            self._compared_lines += 10  # a step here costs as much as ten lines of a slice
            if not old or lines[at] == old[0]:
                self._compared_lines += len(old)
                if lines[at : at + len(old)] == old:
                    yield at
            if self._compared_lines > _COMPARED_LINES_MAX:
                raise Rejected("the hunks are too far from their lines", next_step=_REMAKE)


def _hunk_name(file: FilePatch, number: int) -> str:
    return f"hunk {number} of {shown(file.path)}, at line {file.hunks[number - 1].old_start},"


def _ends_line(hunk: Hunk) -> bool:
    """Returns whether more lines can follow what a hunk writes."""
    return not hunk.new or hunk.new[-1].endswith(b"\n")


def _places(hunk: Hunk, last: int) -> Iterator[int]:
    """Yields the lines at which to try a hunk, as git does: nearest first, of two the later."""
    # Git puts a hunk without context at the end of the file, wherever it belongs.
    at_start, at_end = hunk.old_start <= 1 or not hunk.has_context, not hunk.ends_with_context
    if last < 0 or (at_start and at_end and last):
        return
    if at_start or at_end:
        yield 0 if at_start else last
        return
    start = min(max(hunk.new_start - 1, 0), last)
    yield start
    for pair in itertools.zip_longest(range(start + 1, last + 1), range(start - 1, -1, -1)):
        yield from (at for at in pair if at is not None)


def _new_mode(file: FilePatch, old_mode: int) -> int:
    """Returns a file's mode after its patch. Raises Rejected if that names another type of file."""
    mode = file.mode or old_mode
    if any((stated ^ old_mode) & TYPE_BITS for stated in (mode, file.old_mode or mode)):
        raise _misfit(file, f"its mode is {old_mode:o}, which is another kind of file")
    return mode


def _is_made_for(file: FilePatch, old: Entry | None) -> bool:
    """Returns whether the file is new, or the patch's `index` line names its `old` content."""
    return old is None or bool(file.old_id and old[1].hex().startswith(file.old_id))


def _misfit(file: FilePatch, why: str) -> Rejected:
    return Rejected(f"the patch of {shown(file.path)} does not apply: {why}", next_step=_REMAKE)


def _ambiguous(name: str, places: list[int]) -> Rejected:
    *first, last = (str(at + 1) for at in places)
    more = last if len(places) <= _PLACES_SHOWN_MAX else "more"
    return Rejected(
        f"{name} is ambiguous: it fits at lines {', '.join(first)} and {more}",
        next_step="give it more lines of context (`git diff -U20`), or make the patch again "
        "with git, on the commit that it is applied to",
    )


def _over(what: str, limit: str, value: int) -> LimitExceeded:
    return LimitExceeded(
        f"the patch has more {what} than {limit} ({value})",
        limit=limit,
        next_step="apply it in parts, or in a clone",
    )
