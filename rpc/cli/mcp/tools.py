"""The MCP tools. Agents read each method's docstring as the tool's description."""

import codecs
import contextlib
import functools
import io
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated

from mcp.server.mcpserver.exceptions import ToolError
from pydantic import Field, NonNegativeInt

from quorepo import Client
from quorepo.errors import ApiError, MergeConflict, NotFound
from quorepo.rpc.cli.common.work_tree import checked_out, in_work_tree_encoding
from quorepo.rpc.cli.mcp.edits import Changes, Choices, new_contents
from quorepo.rpc.cli.mcp.reports import ToolOutput, changed_files, committed, conflict_lines, merged
from quorepo.rpc.client.literals import MergeMode
from quorepo.rpc.client.synchronous.listing import Listing
from quorepo.types import (
    Commit,
    CommitResult,
    FileAction,
    RefUpdate,
    Resolution,
    Resolved,
    Signature,
)

_PAGE_ROWS = 100
_PAGE_COMMITS = 20
_PAGE_BYTES = 32 * 1024
_LINE_CHARACTERS = 300
_REUSED = "request_id_reused"  # in an error's metadata
_LEFT_OUT = (
    b"[patch left out: %s]\n"
    b"[the file or its patch exceeds api.diff_file_bytes_max; use read_file on both revisions]\n"
)
_TYPES = {0o100755: "executable", 0o120000: "symlink"}


@dataclass(frozen=True)
class Reads:
    """The MCP tools with which an agent reads repositories."""

    client: Client

    def list_repositories(self, prefix: str = "", page: str = "") -> ToolOutput:
        """Lists the repositories that you may read."""
        rows = self.client.repositories.list(prefix, page_size=_PAGE_ROWS)
        answer = _page(rows, page, lambda row: {"path": row.path, "head": row.head})
        if prefix and not answer["items"]:
            answer["warning"] = f"no path begins with {prefix!r}; a prefix is plain text, as team/"
        return answer

    def list_refs(self, repository: str, prefix: str = "refs/", page: str = "") -> ToolOutput:
        """Lists branches (refs/heads/), tags (refs/tags/) and other refs."""
        rows = self.client.refs.list(repository, prefix, page_size=_PAGE_ROWS)
        answer = _page(rows, page, lambda row: {"name": row.name, "oid": row.oid})
        if not answer["items"] and ("*" in prefix or not "refs/".startswith(prefix[:5])):
            raise ToolError("prefix is the start of a full name, such as refs/heads/, not a glob")
        return answer

    def list_files(
        self,
        repository: str,
        path: str = "",
        revision: str = "HEAD",
        recursive: bool = False,
        page: str = "",
    ) -> ToolOutput:
        """Lists a folder at a branch, tag or commit."""
        rows = self.client.commits.tree(
            repository, revision, path, recursive=recursive, page_size=_PAGE_ROWS
        )
        return _page(
            rows, page, lambda row: {"path": row.path, "type": _TYPES.get(row.mode, row.type)}
        )

    def read_file(
        self,
        repository: str,
        path: str,
        revision: str = "HEAD",
        offset: NonNegativeInt = 0,
        start_line: NonNegativeInt = 0,
        end_line: NonNegativeInt = 0,
    ) -> ToolOutput:
        """Reads a text file, or its lines from start_line to end_line (by default 100 lines).

        Lines count from 1. offset counts bytes from the start of the file.
        Name a commit to get all pages of one version.
        """
        entry, lfs = checked_out(self.client, repository, path, revision)
        chunks = self.client.blobs.read(repository, entry.oid, lfs=lfs)
        if start_line or end_line:
            first = start_line or 1
            answer = _line_page(chunks, first, end_line or first + _PAGE_ROWS - 1, offset)
        else:
            answer = _text_page(chunks, offset)
        if "\0" in str(answer["text"]):
            raise ToolError("the content is binary")
        return answer | {"type": _TYPES.get(entry.mode, entry.type)}

    def search(
        self,
        repository: str,
        pattern: str,
        revision: str = "HEAD",
        paths: tuple[str, ...] = (),
        regex: bool = False,
        ignore_case: bool = False,
        offset: Annotated[int, Field(ge=0, le=1_000_000)] = 0,
    ) -> ToolOutput:
        """Finds lines in files. On truncated_by or a limit, narrow the pattern or the paths."""
        found = self.client.commits.search(
            repository,
            pattern,
            revision,
            regular_expression=regex,
            ignore_case=ignore_case,
            paths=paths,
            # The API has no cursor. A round number reaches the node's limit without passing it.
            matches_max=(offset // _PAGE_ROWS + 1) * _PAGE_ROWS,
        )
        items: list[ToolOutput] = []
        size = 0
        for match in found.matches[offset:]:
            text = _excerpt(match.line, match.column)
            size += len(match.path) + len(text.encode())
            if items and size > _PAGE_BYTES:
                break
            items.append({"path": match.path, "line": match.line_number, "text": text})
        end = offset + len(items)
        if items and (end < len(found.matches) or found.truncated_by == "matches_max"):
            return {"items": items, "next_offset": end, "truncated_by": ""}
        answer: ToolOutput = {
            "items": items,
            "next_offset": None,
            "truncated_by": found.truncated_by,
        }
        if not found.matches:
            if not regex and re.search(r"[\\|*^$\[+]", pattern):
                answer["warning"] = "the pattern was taken as plain text; see the argument regex"
            answer |= self._missing(paths, repository, revision)
        elif not items:
            answer["warning"] = f"offset counts matches, and there are {len(found.matches)}"
        return answer

    def log(
        self,
        repository: str,
        revision: str = "HEAD",
        paths: tuple[str, ...] = (),
        page: str = "",
        follow: bool = False,
    ) -> ToolOutput:
        """Lists commits, the newest first; with paths, only those that changed them.

        A file's history stops at its last rename, unless you give only that path and set follow.
        """
        rows = self.client.commits.list(
            repository, revision, paths=paths, follow=follow, page_size=_PAGE_COMMITS
        )
        answer = _page(rows, page, _commit)
        if answer["items"] or answer["next_page"] or page:
            return answer
        return answer | self._missing(paths, repository, revision)

    def diff(
        self,
        repository: str,
        base: str,
        head: str,
        paths: tuple[str, ...] = (),
        source_repository: str = "",
        from_merge_base: bool = False,
        offset: NonNegativeInt = 0,
    ) -> ToolOutput:
        """Shows the patch from base to head. If head is in a fork, name it as source_repository."""
        warnings: list[str] = []

        def chunks() -> Iterator[bytes]:
            for file in self.client.diffs.patches(
                repository,
                base,
                head,
                paths=paths,
                source_repository=source_repository,
                from_merge_base=from_merge_base,
                on_warning=warnings.append,
            ):
                yield file.patch
                if file.patch_left_out:
                    yield _LEFT_OUT % (file.change.new_path or file.change.old_path)

        answer = _text_page(chunks(), offset)
        if warnings:
            answer["warnings"] = warnings
        if answer["text"] or offset:
            return answer
        return answer | self._missing(paths, source_repository or repository, head)

    def _missing(self, paths: tuple[str, ...], repository: str, revision: str) -> ToolOutput:
        """Explains an empty result by a path that does not exist. Raises ToolError for a glob."""
        for path in filter(None, paths):
            try:
                self.client.commits.entry(repository, path.rstrip("/"), revision)
            except NotFound:
                if "*" in path or "?" in path:
                    raise ToolError(
                        f"paths takes files and folders, not the glob {path!r}"
                    ) from None
                return {"warning": f"{revision} has no path {path!r}; paths begin at the root"}
        return {}


@dataclass(frozen=True)
class Writes:
    """The MCP tools with which an agent changes repositories."""

    client: Client
    author: Signature

    def fork(self, repository: str, new_path: str, request_id: str | None = None) -> ToolOutput:
        """Copies a repository to a new path."""
        fork = self.client.repositories.fork(repository, new_path, request_id=request_id)
        return {"path": fork.path}

    def commit(
        self,
        repository: str,
        branch: str,
        message: str,
        files: Changes,
        start: str = "",
        expected_oid: str | None = None,
        request_id: str | None = None,
    ) -> ToolOutput:
        """Edits, writes or deletes files in one commit. To edit, give old_text and new_text.

        A new branch begins at the revision start, or else at HEAD.
        A file keeps its mode. To set a mode (executable, symlink), use apply_patch.
        """
        client, name = self.client, "refs/heads/" + branch.removeprefix("refs/heads/")
        send = functools.partial(
            client.operations.commit_files,
            repository,
            branch,
            message=message,
            author=self.author,
            start=start,
            expected_oid=expected_oid,
            apply_attributes=True,
            request_id=request_id,
        )

        def send_edits(base: str | None = None) -> CommitResult:
            read_oids: dict[str, str] = {}

            def read(path: str) -> bytes:
                at = base or (name if client.refs.exists(repository, name) else start or "HEAD")
                entry, lfs = checked_out(client, repository, path, at)
                read_oids[path] = entry.oid
                return client.blobs.get(repository, entry.oid, lfs=lfs).data

            actions = _actions(new_contents(files, read), read_oids)
            return send(in_work_tree_encoding(client, repository, name, start, actions))

        try:
            try:
                made = send_edits()
            except ToolError, NotFound:
                if request_id:
                    # The first attempt may have replaced the text. No path can be deleted twice, so
                    # this request only finds out whether the id was used.
                    with contextlib.suppress(NotFound):
                        made = send([FileAction("delete", files[0].path)] * 2)
                        return committed(client, repository, made)
                raise
        except ApiError as error:
            if _REUSED not in error.metadata:
                raise
            recent = next(client.refs.log(repository, name, page_size=_PAGE_ROWS).pages()).items
            made = _first_answer(
                send_edits, [f"{one.new_oid}^" for one in recent if one.new_oid], error
            )
        return committed(client, repository, made)

    def apply_patch(
        self,
        repository: str,
        branch: str,
        message: str,
        patch: str,
        start: str = "",
        expected_oid: str | None = None,
        request_id: str | None = None,
    ) -> ToolOutput:
        """Commits a patch in the format of git diff. A new branch begins at the revision start.

        Hunks need exact counts of lines. For an edit by hand, commit is simpler.
        """
        made = self.client.operations.apply_patch(
            repository,
            branch,
            patch.removesuffix("\n") + "\n",
            message=message,
            author=self.author,
            start=start,
            expected_oid=expected_oid,
            request_id=request_id,
            unambiguous=True,
        )
        return committed(self.client, repository, made)

    def merge(
        self,
        repository: str,
        branch: str,
        source: str,
        source_repository: str = "",
        mode: MergeMode = "",
        message: str = "",
        resolutions: Choices | None = None,
        ignore_folder_moves: bool = False,
        accept_protected_files: bool = False,
        expected_oid: str | None = None,
        request_id: str | None = None,
    ) -> ToolOutput:
        """Merges the revision source, also of a fork, into a branch. A conflict changes nothing.

        resolutions must cover each conflicting path. Their old_text is a conflict with its markers,
        as the error shows it. Set accept_protected_files only if the user has approved them.
        """
        check = functools.partial(
            self.client.operations.merge_check,
            repository,
            source_repository=source_repository,
            ignore_folder_moves=ignore_folder_moves,
        )

        def read(path: str) -> bytes:
            for conflict in check(expected_oid or branch, source, with_text=[path]).conflicts:
                if conflict.path == path.encode() and conflict.text:
                    return conflict.text
            raise ToolError(f"{path!r} has no conflict with markers; give its text, or delete it")

        resolved = None
        if resolutions:
            # Text that was merged from older commits would silently drop the newer changes.
            if not expected_oid or not re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", source):
                raise ToolError("resolutions need full commit ids as expected_oid and source")
            resolved = Resolved(expected_oid, source, list(_resolutions(resolutions, read)))
        try:
            made = self.client.operations.merge(
                repository,
                branch,
                source,
                source_repository=source_repository,
                mode=mode,
                resolved=resolved,
                ignore_folder_moves=ignore_folder_moves,
                accept_protected_files=accept_protected_files,
                message=message,
                author=self.author,
                expected_oid=expected_oid,
                request_id=request_id,
            )
        except MergeConflict as error:
            try:
                found = check(error.our_commit_oid, error.commit_oid, with_text=True)
                error.add_note(conflict_lines(found.conflicts))
            except ApiError as failure:
                error.add_note(f"the conflicting lines could not be read: {failure}")
            raise
        return merged(self.client, repository, branch, made)

    def undo(
        self, repository: str, branch: str, expected_oid: str, request_id: str | None = None
    ) -> ToolOutput:
        """Takes back a branch's last change, whoever made it, if the branch is at expected_oid.

        If that change created the branch, this deletes it. A second undo takes back the first.
        """
        name = branch if branch.startswith("refs/") else f"refs/heads/{branch}"
        # A retry finds its change further down, and so gets its original response.
        for change in next(self.client.refs.log(repository, name).pages()).items:
            if change.new_oid == expected_oid:
                update = RefUpdate(name, change.old_oid, expected_oid)
                self.client.refs.update(repository, [update], request_id=request_id)
                answer: ToolOutput = {
                    "commit": change.old_oid,
                    "branch_deleted": not change.old_oid,
                }
                if change.old_oid and expected_oid:
                    answer |= changed_files(self.client, repository, expected_oid, change.old_oid)
                return answer
        raise ToolError(f"no recent change moved {name} to {expected_oid}; list_refs shows its id")


def _resolutions(choices: Choices, read: Callable[[str], bytes]) -> Iterator[Resolution]:
    for one in choices:
        if one.side:
            if one.old_text or one.new_text or one.text or one.delete:
                raise ToolError(f"{one.path!r} has a side and another change; give only one")
            yield Resolution(one.path.removeprefix("./"), one.side)
    for path, text in new_contents([one for one in choices if not one.side], read).items():
        yield Resolution(path, "delete") if text is None else Resolution(path, "content", text)


def _page[Row](rows: Listing[Row], token: str, show: Callable[[Row], ToolOutput]) -> ToolOutput:
    page = next(rows.pages(token))
    return {"items": [show(row) for row in page.items], "next_page": page.next_token or None}


def _line_page(chunks: Iterable[bytes], first: int, last: int, offset: int) -> ToolOutput:
    """Returns one page of a range of lines, from the file's byte `offset` on.

    The page ends with a whole line, unless its first line is longer than a page.
    """
    if last < first:
        raise ToolError(f"end_line {last} is before start_line {first}")

    kept = bytearray()  # grows beyond a page if more of the range follows
    start_offset = 0  # where `kept` begins in the file
    start_line = first
    position = 0
    line = 1
    total_lines = 0
    for chunk in chunks:
        for piece in io.BytesIO(chunk):  # a line, or the part of one that this chunk has
            if first <= line <= last and len(kept) <= _PAGE_BYTES:
                if not kept:
                    start_offset = max(position, offset)
                    start_line = line
                kept += piece[max(0, offset - position) :]
            position += len(piece)
            total_lines = line
            if piece.endswith(b"\n"):
                line += 1

    if first > max(total_lines, 1):
        raise ToolError(f"start_line is {first}, but the file has {total_lines} lines")
    if offset and not kept:
        raise ToolError(f"offset counts bytes of the file, and {offset} is past these lines")

    used = len(kept)
    if used > _PAGE_BYTES:
        page = kept[:_PAGE_BYTES]
        used = page.rfind(b"\n") + 1
        if not used:  # one line fills the page, so end after its last whole character
            _, used = codecs.utf_8_decode(page, "replace", False)
    end_line = min(total_lines, start_line + kept.count(b"\n", 0, used - 1))

    answer = _text_page([bytes(kept[:used])], 0)
    if used < len(kept):
        next_offset = start_offset + used
        step = f"the page is full; for the rest, repeat the call with offset {next_offset}"
        answer |= {"next_offset": next_offset, "next_step": step}
    return answer | {"start_line": start_line, "end_line": end_line, "total_lines": total_lines}


def _text_page(chunks: Iterable[bytes], offset: int) -> ToolOutput:
    """Returns one page of a stream. The page ends between two characters."""
    data, skip = b"", offset
    for chunk in chunks:
        data += chunk[skip:]
        skip = max(0, skip - len(chunk))
        if len(data) > _PAGE_BYTES:
            break
    is_last = len(data) <= _PAGE_BYTES
    text, used = codecs.utf_8_decode(data[:_PAGE_BYTES], "replace", is_last)
    answer: ToolOutput = {"text": text, "next_offset": None if is_last else offset + used}
    if skip:
        answer["warning"] = f"offset counts bytes, and there are only {offset - skip}"
    if text.encode() != data[:used]:
        answer["warning"] = "bytes that are not UTF-8 were replaced; do not commit this text"
    return answer


def _commit(commit: Commit) -> ToolOutput:
    return {
        "oid": commit.oid,
        "author": _cut(commit.author.name, 200),
        "time": commit.author.time,
        "message": _cut(commit.message, 1000),
    }


def _excerpt(line: bytes, column: int) -> str:
    """Returns the part of a line around its match. The API sends only a long line's start."""
    text = line.decode(errors="replace")
    if column > len(line) + 1:
        return f"{_cut(text, _LINE_CHARACTERS)} [the match is at byte {column} of the line]"
    before = len(line[: column - 1].decode(errors="replace"))
    start = max(0, before - _LINE_CHARACTERS // 2) if len(text) > _LINE_CHARACTERS else 0
    return ("[cut]" if start else "") + _cut(text[start:], _LINE_CHARACTERS)


def _cut(value: str | bytes, length: int) -> str:
    text = value.decode(errors="replace") if isinstance(value, bytes) else value
    return text if len(text) <= length else text[:length] + "[cut]"


def _actions(contents: dict[str, bytes | None], read_oids: dict[str, str]) -> list[FileAction]:
    """Returns the actions that write these contents, if the files that were read are unchanged."""
    return [
        FileAction(
            "delete" if data is None else "write", path, data, expected_oid=read_oids.get(path, "")
        )
        for path, data in contents.items()
    ]


def _first_answer(
    send_edits: Callable[[str], CommitResult], bases: list[str], refusal: ApiError
) -> CommitResult:
    """Returns the original result of retried edits whose first attempt was applied, or raises
    `refusal`.

    Only the same actions get that answer, so this applies the edits to each base that the attempt
    may have had. The request id is used, so none of these requests can change anything.
    """
    for base in bases:
        try:
            return send_edits(base)
        except ToolError, NotFound:
            continue
        except ApiError as error:
            if _REUSED not in error.metadata:
                raise
    raise refusal
