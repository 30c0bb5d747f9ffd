"""Serves Git LFS batch requests, uploads and downloads over HTTP.

See docs/api/batch.md and basic-transfers.md of git-lfs. No response has a `verify` action, because
an upload is acknowledged only after it is verified and stored on a majority.
"""

import asyncio
import contextlib
import dataclasses
import re
from contextlib import AbstractAsyncContextManager
from typing import Any

import msgspec
from aiohttp import web

from quorepo.rpc.common.tokens import SHORT_HEADER_CHARACTERS
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.http.base_urls import base_url
from quorepo.rpc.edge.http.byte_ranges import content_range, requested_range
from quorepo.rpc.edge.http.checked_files import CheckedFiles, RawLfsFile
from quorepo.rpc.edge.http.lfs_endpoint import RETRY_AFTER_S, LfsEndpoint, answer
from quorepo.rpc.edge.http.no_cache import NO_CACHE
from quorepo.rpc.edge.http.sendfile import send_file
from quorepo.rpc.edge.lfs.content import LfsFile, OpenFile, checked_oid
from quorepo.rpc.edge.lfs.files import LfsFiles, Verdict
from quorepo.rpc.edge.lfs.links import lfs_url
from quorepo.rpc.edge.lfs.tokens import SCHEME, Operation, Ticket, TransferTokens
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.sources import NoSpace
from quorepo.rpc.edge.request.http_keys import RECORD
from quorepo.rpc.edge.request.request_context import count_sent
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.storage.disk.lfs_files import WrongContent
from quorepo.storage.errors import (
    InvalidArgument,
    LimitExceeded,
    QuorepoError,
    Rejected,
    Unavailable,
)
from quorepo.storage.moments import normalize_address

_FILES_MAX = 10_000  # of one batch; git-lfs sends 100
_RETRIES_MAX = 8  # the default of git-lfs's lfs.transfer.maxretries
_SIZE = re.compile(r"[0-9]{1,19}")
_FILE_HEADERS = {
    **NO_CACHE,
    "Content-Type": "application/octet-stream",
    "X-Content-Type-Options": "nosniff",
    "Accept-Ranges": "bytes",
}


class _Object(msgspec.Struct):
    oid: str
    size: int = 0


class _Batch(msgspec.Struct):
    operation: Operation
    objects: list[_Object]
    transfers: list[str] | None = None
    hash_algo: str | None = None


@dataclasses.dataclass(eq=False, repr=False)
class LfsTransfers:
    """The HTTP handlers of Git LFS batch requests, uploads and downloads."""

    checked_files: CheckedFiles
    endpoint: LfsEndpoint
    files: LfsFiles
    tokens: TransferTokens
    metrics: EdgeMetrics
    advertise: AdvertiseSection

    def routes(self) -> list[web.RouteDef]:
        """Returns the routes for batches, downloads and uploads.

        An upload's link holds the size, because a proxy may send the body without a length.
        """
        route = self.endpoint.route
        return [
            route("POST", "objects/batch", self.batch),
            route("GET", "objects/{oid}", self.download, early_status=None),
            # git-lfs takes 200 for success whatever follows. After 409 it asks for the file again.
            route("PUT", "objects/{oid}/{size}", self.upload, early_status=409),
        ]

    async def batch(self, request: web.Request) -> web.Response:
        """Serves POST objects/batch: returns a link for each file that must be transferred."""
        batch = await self.endpoint.read_json_body(request, _Batch)
        try:
            objects = await self._retried(request, batch)
        except QuorepoError as error:
            if not request.writer.output_size:
                raise
            # Keepalives have begun with 200, and then git-lfs reads only the errors of files.
            self.metrics.errors.labels(error.reason).inc()
            objects = [_batch_entry(one, error, batch.operation, "", None) for one in batch.objects]
        return answer({"transfer": "basic", "objects": objects, "hash_algo": "sha256"})

    async def _retried(self, request: web.Request, batch: _Batch) -> list[dict[str, Any]]:
        """Returns a batch's entries. After a keepalive no 429 can be sent, so it retries here."""
        for _ in range(_RETRIES_MAX):
            try:
                return await self._entries(request, batch)
            except Unavailable:
                if not request.writer.output_size:
                    raise
            await asyncio.sleep(RETRY_AFTER_S)
        return await self._entries(request, batch)

    async def _entries(self, request: web.Request, batch: _Batch) -> list[dict[str, Any]]:
        operation, is_upload = batch.operation, batch.operation == "upload"
        admitted = self.endpoint.admitted(request, operation, "lfs_batch", is_change=is_upload)
        async with admitted as (path, identity):
            if is_upload:
                request[RECORD].is_read = True
            checked = _checked(batch)
            files = [file for file in checked if isinstance(file, LfsFile)]
            check_batch = self.files.to_upload if is_upload else self.files.to_download
            with_source = self.tokens.opens_source(request.headers.get("Authorization", ""))
            view, verdicts, needs_source = await check_batch(path, files, with_source=with_source)
            ticket = None
            # A token would hold the forge's credential, so git-lfs must send that again.
            if view is not None and True in verdicts and not identity.by_forge:
                resource = Resource(path, view.repository_id)
                ticket = await self._ticket(request, identity, resource, operation, needs_source)
            # A credential that git-lfs has already may be bound to the URL that it asked for.
            if ticket is None or request.headers.get("Authorization", "").startswith(SCHEME):
                path = normalize_address(request.match_info["path"])
            header = (ticket.header if ticket else request.headers).get("Authorization", "")
            by_file = dict(zip(files, verdicts, strict=True))
            offered = [file.oid for file in files if by_file[file] is True and not is_upload]
            confirmations = await self.tokens.confirmations(header, path, offered)
        url = f"{lfs_url(base_url(request, self.advertise.public_url), path)}/objects"
        return [
            _batch_entry(asked, by_file[file], operation, url, ticket, confirmations.get(file.oid))
            if isinstance(file, LfsFile)
            else _batch_entry(asked, file, operation, url, ticket)
            for asked, file in zip(batch.objects, checked, strict=True)
        ]

    async def _ticket(
        self,
        request: web.Request,
        identity: Identity,
        resource: Resource,
        operation: Operation,
        with_source: bool,
    ) -> Ticket | None:
        """Returns the transfer token for a batch's links.

        Returns None for a long credential, or if no signing key can be made now. git-lfs then sends
        its user's credential.
        """
        header = request.headers.get("Authorization", "")
        if header.startswith(SCHEME):
            return self.tokens.ticket_with_remaining_life(header)
        if len(header) > SHORT_HEADER_CHARACTERS:  # each of thousands of links would repeat it
            return None
        try:
            return await self.tokens.issue_headers(
                identity, resource, operation, with_source=with_source
            )
        except Unavailable:
            return None

    async def upload(self, request: web.Request) -> web.Response:
        """Serves PUT objects/OID/SIZE, the upload of one LFS file."""
        admitted = self.endpoint.admitted(request, "upload", "lfs_upload", is_change=True)
        async with admitted as (path, _identity):
            size = request.match_info["size"]
            file = LfsFile.checked(
                request.match_info["oid"], int(size) if _SIZE.fullmatch(size) else -1
            )
            length = request.content_length
            if length not in (None, file.size) and "Content-Encoding" not in request.headers:
                raise file.wrong_size_error(length)
            received = self.metrics.bytes_received.labels("lfs").inc
            await self.files.receive(path, file, self.endpoint.incoming(request, received))
        return web.Response(headers=NO_CACHE)

    async def download(self, request: web.Request) -> web.StreamResponse:
        """Serves GET objects/OID: an LFS file, whole or one range."""
        async with (
            self.endpoint.admitted(request, "download", "lfs_download") as (path, _identity),
            self._open(request, path) as file,
        ):
            part = requested_range(request, file.size)
            if part is None:
                return await self._send(request, path, file, range(file.size), 200, _FILE_HEADERS)
            if not part:
                refusal = answer({"message": f"the file has only {file.size} bytes"}, 416)
                refusal.headers.update(content_range(part, file.size))
                return refusal
            range_header = content_range(part, file.size)
            return await self._send(request, path, file, part, 206, _FILE_HEADERS | range_header)

    def _open(self, request: web.Request, path: str) -> AbstractAsyncContextManager[OpenFile]:
        oid, given = checked_oid(request.match_info["oid"]), request.query.get("confirmed", "")
        header = request.headers.get("Authorization", "")
        is_confirmed = self.tokens.is_confirmed(header, path, oid, given)
        with_source = self.tokens.opens_source(header)
        return self.files.open(path, oid, with_source=with_source, is_confirmed=is_confirmed)

    async def _send(
        self,
        request: web.Request,
        path: str,
        file: OpenFile,
        part: range,
        status: int,
        headers: dict[str, str],
    ) -> web.StreamResponse:
        metric = self.metrics.bytes_sent.labels("lfs")

        def sent(size_bytes: int) -> None:
            metric.inc(size_bytes)
            count_sent(size_bytes)

        # git-lfs hashes what it receives, and would time out while a huge file is checked here.
        checks_itself = request.headers.get("User-Agent", "").startswith("git-lfs/")
        if checks_itself and file.held is not None and request.method == "GET":
            sent(len(part))
            return web.Response(
                body=file.held[part.start : part.stop], status=status, headers=headers
            )

        response = web.StreamResponse(status=status, headers=headers)
        response.content_length = len(part)
        if request.method != "GET":
            await response.prepare(request)
        elif checks_itself:
            await response.prepare(request)
            await send_file(request, response, file, part, sent)
        else:
            checked = await self.checked_files.read(RawLfsFile.of(path, file), part)
            async with contextlib.aclosing(checked.pieces) as pieces:
                async for piece in pieces:
                    await response.prepare(request)  # only now, so that earlier damage gives 500
                    await response.write(piece)
                    sent(len(piece))
        return response


def _checked(batch: _Batch) -> list[LfsFile | QuorepoError]:
    if batch.hash_algo not in (None, "", "sha256"):
        raise Rejected(f"hash_algo {batch.hash_algo[:32]!a} is not supported; use 'sha256'")
    if batch.transfers and "basic" not in batch.transfers:
        raise WrongContent("only the 'basic' transfer is supported")
    if len(batch.objects) > _FILES_MAX:
        raise LimitExceeded(
            f"the batch has {len(batch.objects)} files; at most {_FILES_MAX} are allowed",
            limit="the files of a batch",
            next_step="lower lfs.transfer.batchSize",
        )
    checked: list[LfsFile | QuorepoError] = []
    for asked in batch.objects:
        try:
            checked.append(LfsFile.checked(asked.oid, asked.size))
        except InvalidArgument as error:
            checked.append(error)
    return checked


def _batch_entry(
    asked: _Object,
    verdict: Verdict,
    operation: Operation,
    url: str,
    ticket: Ticket | None,
    confirmation: str | None = None,
) -> dict[str, Any]:
    entry: dict[str, Any] = {"oid": asked.oid, "size": asked.size}
    if isinstance(verdict, NoSpace) and verdict.link:
        entry |= {"authenticated": True, "actions": {operation: verdict.link}}
    elif isinstance(verdict, QuorepoError):
        entry["error"] = {"code": verdict.http_status, "message": str(verdict)}
    elif verdict:
        size = f"/{asked.size}" if operation == "upload" else ""
        query = f"?confirmed={confirmation}" if confirmation else ""
        action: dict[str, Any] = {"href": f"{url}/{asked.oid}{size}{query}"}
        if ticket is not None:
            action |= {"header": ticket.header, "expires_in": ticket.expires_in_s}
        entry |= {"authenticated": ticket is not None, "actions": {operation: action}}
    return entry
