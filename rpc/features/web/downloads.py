"""Raw files, patches and archives, for browsers, curl and package managers.

An answer begins only when its first bytes are there, so most errors get their own status. After a
later error the connection is reset, so that no client takes a part for the whole.
"""

import asyncio
import contextlib
import dataclasses
import functools
import hashlib
import re
import unicodedata
from collections.abc import AsyncIterator, Callable
from urllib.parse import quote_from_bytes

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.http.byte_ranges import content_range, requested_range
from quorepo.rpc.edge.http.checked_files import (
    CheckedFiles,
    RawFile,
    RawLfsFile,
    RawObject,
    unchecked_charset,
)
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.archives import Archive, download_lfs_files, lfs_contents
from quorepo.rpc.edge.reads.blob_chunks import BlobChunks
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import ReadTooLarge
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, is_ref
from quorepo.rpc.edge.request.http_streams import reset_unless_completed, stream_refusal
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.read_slots import ReadSlots
from quorepo.rpc.edge.request.request_context import count_sent
from quorepo.rpc.features.web.compared_heads import ComparedHeads, compared
from quorepo.rpc.features.web.locations import (
    LocationResolver,
    TreeLocation,
    picture_type_of,
    pointer_of,
)
from quorepo.rpc.features.web.merge_previews import DiffSides, MergePreviews
from quorepo.rpc.features.web.page import RepositoryPage, Route, is_browser
from quorepo.rpc.features.web.result_cache import ResultCache
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.history import streams
from quorepo.storage.history.archives.archive_files import may_substitute
from quorepo.storage.history.diff.charsets import charset_of
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.packs.packfile import BLOB

_ARCHIVE = re.compile(rb"(.+)\.(tar\.gz|zip|tar)", re.DOTALL)
_ARCHIVE_TYPES = {
    "tar.gz": "application/gzip",
    "zip": "application/zip",
    "tar": "application/x-tar",
}
_SCANNED_TREES_MAX = 5000
_KEPT_BYTES = 1024 * 1024


@dataclasses.dataclass(eq=False, repr=False)
class Downloads:
    """Serves the downloads at `raw/`, `archive/`, `.patch` and `.diff` URLs.

    With `?lfs=false`, it sends LFS pointers instead of the files that they point to. With
    `?lfs=true`, `raw/` also follows a pointer outside `filter=lfs`.
    """

    blob_chunks: BlobChunks
    checked_files: CheckedFiles
    commits: VisibleCommits
    heads: ComparedHeads
    history: HistoryReads
    lfs_files: LfsFiles
    memory: MemoryCaches
    previews: MergePreviews
    reads: Reads
    slots: ReadSlots
    locations: LocationResolver
    api: ApiSection

    def __post_init__(self) -> None:
        self._substituting: ResultCache[bool] = ResultCache(self.memory, _KEPT_BYTES)

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        endings = b".patch", b".diff"
        return [
            Route("raw", self.raw, is_file=True),
            Route("archive", self.archive, is_file=True),
            Route("commit", self.patch, is_file=True, endings=endings),
            Route("compare", self.patch, is_file=True, endings=endings),
        ]

    async def raw(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves a file's content, or redirects from a picture's symbolic link to the picture."""
        location = await self.locations.entry_or_redirect(page)
        if isinstance(location, str):
            return page.redirect(location)

        if location.target and picture_type_of(location.entry.name):
            end = await self.history.read(page.view, location.followed, small=True)
            if end and end.entry.type == BLOB and end.picture_type:
                return page.redirect(end.url("raw") + page.query_text)

        if location.entry.type != BLOB:
            raise NotFound("this path is a folder or a submodule, and only a file has raw content")
        return await self._send_file(page, location)

    async def _send_file(self, page: RepositoryPage, location: TreeLocation) -> web.StreamResponse:
        """Sends a blob or its LFS file, and honours conditional and range requests."""
        pointer = location.pointer if _wants_lfs(page) else None
        if page.param("lfs") == "true":
            read = functools.partial(pointer_of, oid=location.entry.oid)
            pointer = await self.history.read(page.view, read, small=True)
        tag = (pointer.oid if pointer else location.entry.oid).hex()
        if _is_known(page, tag):
            return web.Response(status=304, headers={"ETag": f'"{tag}"'})

        headers = {"ETag": f'"{tag}"', "Accept-Ranges": "bytes"}
        if pointer and not pointer.size:  # git-lfs uploads no empty file
            charset = charset_of(b"", is_whole=True)
            return web.Response(body=b"", headers=headers | _described(location, charset))

        opened = (
            self._lfs_file(page, pointer) if pointer else self._object(page, location.entry.oid)
        )
        async with opened as file:
            part = _asked_part(page, tag, file.size)
            if part is None:
                part, response = range(file.size), web.StreamResponse(headers=headers)
            elif part:
                headers |= content_range(part, file.size)
                response = web.StreamResponse(status=206, headers=headers)
            else:  # the range has no byte of the file
                return web.Response(status=416, headers=headers | content_range(part, file.size))
            described = functools.partial(_described, location)
            return await self._send_part(page, response, file, part, described)

    async def raw_commit(self, page: RepositoryPage, oid: bytes) -> web.StreamResponse:
        """Sends a commit as it is stored."""
        async with self._object(page, oid, b"commit") as file:
            response = web.StreamResponse()
            return await self._send_part(page, response, file, range(file.size), _as_text)

    @contextlib.asynccontextmanager
    async def _lfs_file(self, page: RepositoryPage, pointer: Pointer) -> AsyncIterator[RawFile]:
        view, files = page.view, self.lfs_files
        async with self.slots.take("LFS files"):
            await download_lfs_files(self.reads, view, {pointer.oid: pointer.size})
            async with (
                files.transfer_slots.take("download"),
                files.open_in(view, pointer.oid) as file,
            ):
                yield RawLfsFile.of(view.path, file)

    @contextlib.asynccontextmanager
    async def _object(
        self, page: RepositoryPage, oid: bytes, type_name: bytes = b"blob"
    ) -> AsyncIterator[RawFile]:
        size = await self.history.read(page.view, lambda history: history.size(oid), small=True)
        async with self.blob_chunks.slot(size):
            yield RawObject(page.view, oid, size, type_name, self.blob_chunks, self.reads.states)

    async def _send_part(
        self,
        page: RepositoryPage,
        response: web.StreamResponse,
        file: RawFile,
        part: range,
        described: Callable[[str | None], dict[str, str]],
    ) -> web.StreamResponse:
        """Sends checked bytes. `described` gives the content headers for the file's charset."""
        response.content_length = len(part)
        if page.request.method == "HEAD":
            response.headers.update(described(await unchecked_charset(file)))
            return response

        checked = await self.checked_files.read(file, part)
        response.headers.update(described(checked.charset))
        async with contextlib.aclosing(checked.pieces) as pieces:
            return await _sent(page, response, await anext(pieces), pieces)

    async def patch(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves a commit or a comparison as a `.patch` or `.diff` file."""
        view, api = page.view, self.api
        is_comparison, last = page.name == "compare", compared(page.rest, b"")[1][1]
        # The branch `fix.patch` has pages too. A program would save that redirect as the patch.
        if is_browser(page.request) and (
            await self.heads.is_ref(page, last) if is_comparison else is_ref(view, last)
        ):
            return page.redirect(f"{page.url(page.name, page.rest)}/{page.query_text}")
        _require_safe_stream(page)

        asked, _, kind = page.rest.rpartition(b".")
        dots, names = compared(asked, b"HEAD") if is_comparison else (b"", (b"", asked))
        if is_comparison:
            ends = await self.heads.ends(page, names)
            base, head, view = ends.base, ends.head.commit, ends.head.view
        else:
            named = await self.commits.named(view, names[1], may_write=page.may_write)
            base, head = b"", named.commit

        async with self.slots.take("archives"):
            preview = await self.previews.of(view, base, head, dots) if base else DiffSides(base)
            stream = streams.PatchFile(
                base if kind == b"patch" else preview.old,
                head,
                as_mails=kind == b"patch",
                diff_files_max=api.diff_files_max,
                diff_file_bytes_max=api.diff_file_bytes_max,
                diff_bytes_max=api.diff_bytes_max,
                merged=preview.merged,
                warning=preview.warning,
            )
            parts = self.history.stream(
                view, streams.PatchFile, lambda _: stream, api.read_timeout_s
            )
            async with contextlib.aclosing(parts):
                chunks = (part async for part in parts if isinstance(part, bytes))
                first = await anext(chunks, b"")
                response = web.StreamResponse(headers=_as_text(charset_of(first, is_whole=False)))
                return await _sent(page, response, first, chunks)

    async def archive(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves the files of a commit as a tar, tar.gz or zip archive."""
        view = page.view
        if (asked := _ARCHIVE.fullmatch(page.rest)) is None:
            raise NotFound("an archive's URL must end in archive/REV.tar.gz, REV.zip or REV.tar")
        commit = (await self.commits.named(view, asked[1], may_write=page.may_write)).commit
        kind, words = asked[2].decode(), f"{page.path.rpartition('/')[2]}-".encode()
        words += re.sub(rb"^refs/(heads|tags)/", b"", asked[1])
        name = _file_name(words)
        with_lfs = _wants_lfs(page)
        refs = view.row.counter if await self._may_name_refs(page, commit) else None
        tag = hashlib.sha256(repr((commit, kind, name, with_lfs, refs)).encode()).hexdigest()[:40]
        headers = {"ETag": f'W/"{tag}"'}  # weak: another zlib packs the same files differently
        if _is_known(page, tag):
            return web.Response(status=304, headers=headers)
        _require_safe_stream(page)

        headers["Content-Type"] = _ARCHIVE_TYPES[kind]
        headers["Content-Disposition"] = _disposition("attachment", name + b"." + asked[2])
        response = web.StreamResponse(headers=headers)
        if page.request.method == "HEAD":
            return response
        wanted = Archive(commit.hex().encode(), b"", kind, name + b"/")
        async with self.slots.take("archives"):
            return await self._send_archive(page, response, wanted, with_lfs)

    async def _send_archive(
        self, page: RepositoryPage, response: web.StreamResponse, wanted: Archive, with_lfs: bool
    ) -> web.StreamResponse:
        view, api = page.view, self.api
        stream = await self.history.read(
            view, lambda h: wanted.stream(h, view, api.archive_bytes_max)
        )
        if with_lfs:
            stream.lfs = await lfs_contents(
                self.history, self.reads, view, stream.tree, api.read_timeout_s
            )
        parts = self.history.stream(view, streams.Archive, lambda _: stream, api.read_timeout_s)
        async with contextlib.aclosing(parts):
            chunks = (part async for part in parts if isinstance(part, bytes))
            return await _sent(page, response, await anext(chunks), chunks)

    async def _may_name_refs(self, page: RepositoryPage, commit: bytes) -> bool:
        """Returns whether a commit may use `export-subst`, so a new tag can change its archive."""
        if (found := self._substituting.get(commit)) is None:
            try:
                found = await self.history.read(
                    page.view,
                    lambda history: may_substitute(history, history.root_of(commit)[1]),
                    budget=_SCANNED_TREES_MAX,
                )
            except ReadTooLarge:
                found = True
            self._substituting.keep(commit, found, 0)
        return found


def _file_name(words: bytes) -> bytes:
    """Makes a safe file name, keeping the letters of all scripts with their accents."""
    kept = "".join(
        each if each in "_.+" or unicodedata.category(each)[0] in "LMN" else "-"
        for each in words.decode(errors="replace")
    )
    return kept.encode()[:200].decode(errors="ignore").encode()


def _wants_lfs(page: RepositoryPage) -> bool:
    return page.param("lfs") != "false"


def _is_known(page: RepositoryPage, tag: str) -> bool:
    return any(each.value in (tag, "*") for each in page.request.if_none_match or ())


def _asked_part(page: RepositoryPage, tag: str, size: int) -> range | None:
    """Returns the requested byte range; None for the whole file, as after a stale If-Range."""
    request = page.request
    is_same = request.headers.get("If-Range") in (None, f'"{tag}"')
    return requested_range(request, size) if is_same and size and request.method == "GET" else None


def _require_safe_stream(page: RepositoryPage) -> None:
    """Raises InvalidArgument if the client could take a broken answer for a whole one."""
    if refusal := stream_refusal(page.request):
        raise InvalidArgument(refusal)


def _text_type(charset: str | None) -> str:
    return f"text/plain; charset={charset}" if charset else "text/plain"


def _as_text(charset: str | None) -> dict[str, str]:
    return {"Content-Type": _text_type(charset)}


def _described(location: TreeLocation, charset: str | None) -> dict[str, str]:
    """Returns a raw file's content headers. HTML and scripts are served as plain text."""
    picture_type = (
        "" if location.pointer and not _wants_lfs(location.page) else location.picture_type
    )
    kind, use = picture_type or _text_type(charset), "inline"
    if not picture_type and charset in (None, "utf-32"):  # browsers do not read UTF-32
        kind, use = "application/octet-stream", "attachment"
    if location.page.param("download"):
        use = "attachment"
    return {"Content-Type": kind, "Content-Disposition": _disposition(use, location.entry.name)}


def _disposition(use: str, name: bytes) -> str:
    """Formats Content-Disposition (RFC 6266), with a plain name as fallback for old clients."""
    plain = re.sub(rb"[^\w.+ -]", b"_", name[:255]).decode()
    encoded = quote_from_bytes(name[:255].decode(errors="replace").encode(), safe="")
    return f'{use}; filename="{plain}"' + f"; filename*=UTF-8''{encoded}" * (encoded != plain)


async def _sent(
    page: RepositoryPage, response: web.StreamResponse, first: bytes, rest: AsyncIterator[bytes]
) -> web.StreamResponse:
    await response.prepare(page.request)
    if page.request.method == "HEAD":
        return response
    async with reset_unless_completed(page.request):
        chunk: bytes | None = first
        while chunk is not None:
            with Phase("send"):
                await response.write(chunk)
                await asyncio.sleep(0)  # `write` waits only for a client that is behind
            count_sent(len(chunk))
            chunk = await anext(rest, None)
    return response
