"""The git protocol functions of `quorepo.storage.git` behind a plain HTTP server, without a
cluster.

`StoredRepository` takes the packs and refs of a repository that C git made; `serve` answers real
git clients from it, through the same jobs (and the same JSON) that a node's worker processes run.
"""

import contextlib
import gzip
import hashlib
import itertools
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import QuorepoError
from quorepo.storage.git.builder import base_bundle
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate, ObjectInfos
from quorepo.storage.git.builder.negotiation import try_negotiate_inline
from quorepo.storage.git.protocol import (
    fetch_answer,
    fetch_parser,
    fetch_request,
    object_info,
    receive_pack,
    upload_pack,
)
from quorepo.storage.git.protocol.advertise import (
    RefsView,
    advertise_capabilities_v2,
    advertise_receive_pack,
    advertise_upload_pack_v0,
)
from quorepo.storage.git.protocol.pktline import FLUSH, encode, error_packet
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSet, PackSetDescription, describe
from quorepo.storage.workers.jobs import Job
from support.git import BARE, ENVIRONMENT, git
from support.jobs import run_job
from support.mock_server import MockServer, request_body

_names = itertools.count()


class StoredRepository:
    """The objects and refs of `source`, a bare repository of C git, in quorepo's layout.

    `hidden` are prefixes of refs that clients may not see.
    """

    def __init__(self, source: Path, data_dir: Path, hidden: tuple[bytes, ...] = ()) -> None:
        self.source = source
        self._layout = GroupLayout(data_dir, 1)
        self._id = f"{next(_names):032x}"
        self._hidden = hidden
        name = git("rev-parse", "--show-object-format", cwd=source).stdout.strip()
        self.object_format = ObjectFormat.from_name(name)
        self.out_folder = data_dir
        self.digests: list[bytes] = []
        self.jobs_run: list[tuple[str, Any]] = []
        self.refresh()

    def refresh(self) -> None:
        """Take over packs that are new in the source, newest last, and its refs."""
        packs = sorted(
            (self.source / "objects/pack").glob("*.pack"), key=lambda p: p.stat().st_mtime_ns
        )
        self.digests = []
        for pack in packs:
            digest = hashlib.sha256(pack.read_bytes()).digest()
            pack_path, index_path = self._layout.pack_paths(self._id, digest)
            if not pack_path.exists():
                pack_path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(pack.with_suffix(".idx"), index_path)
                shutil.copyfile(pack, pack_path)
            self.digests.append(digest)

    def description(self) -> PackSetDescription:
        return describe(self._layout, self._id, self.digests, self.object_format)

    def objects(self) -> PackSet:
        return self.description().open()

    def view(self) -> RefsView:
        listing = git(
            "for-each-ref", "--format=%(refname) %(objectname) %(*objectname)", cwd=self.source
        )
        refs = []
        for line in listing.stdout.splitlines():
            name, oid, peeled = line.split(" ")
            if not name.encode().startswith(self._hidden or (b"\0",)):
                # `*objectname` peels once: a tag of a tag needs more.
                full = git("rev-parse", f"{oid}^{{}}", cwd=self.source).stdout if peeled else ""
                refs.append(
                    (name.encode(), bytes.fromhex(oid), bytes.fromhex(full.strip()) or None)
                )
        if branch := git("symbolic-ref", "HEAD", cwd=self.source, check=False).stdout.strip():
            return RefsView(branch.encode(), None, sorted(refs), self.object_format)
        head = git("rev-parse", "HEAD", cwd=self.source).stdout.strip()
        return RefsView(None, bytes.fromhex(head), sorted(refs), self.object_format)

    def run_job(self, job: Job[Any]) -> Any:
        answer = run_job(job, self.description())
        self.jobs_run.append((job.name, answer))
        return answer

    def fetch(self, request: fetch_request.FetchRequest) -> bytes:
        """The whole answer to a fetch request."""
        try:
            view = self.view()
            refs = {b"HEAD": view.head_oid(), **{name: oid for name, oid, _ in view.refs}}
            request = upload_pack.resolve_wanted_refs(request, refs.get)
            excluded = upload_pack.excluded_tips(request, view)
            negotiation = self.run_job(Negotiate(request, view.tips(), excluded))
        except QuorepoError as error:
            return fetch_answer.request_error(request, str(error))
        # What needs no worker is the same without one.
        at_once = try_negotiate_inline(self.objects(), request, view.tips())
        assert at_once in (None, negotiation)
        preamble = fetch_answer.fetch_preamble(request, negotiation)
        if not fetch_answer.sends_pack(request, negotiation):
            return preamble
        out = self.out_folder / f"answer-{next(_names)}.pack"
        tags = upload_pack.included_tags(request, view)
        built = self.run_job(BuildPack(request, negotiation, view.tips(), tags, out))
        data = out.read_bytes()
        out.unlink()
        assert built.pack_bytes == len(data)
        return b"".join(
            [
                preamble,
                fetch_answer.progress_frames(request, "served by a test\n"),
                fetch_answer.pack_frames(request, data),
                fetch_answer.fetch_epilogue(request),
            ]
        )

    def answer(self, version: int, body: bytes) -> bytes:
        """The answer to a POST of git-upload-pack."""
        try:
            request: fetch_request.V2Request
            if version == 2:
                request = fetch_parser.parse_v2_request(body, self.object_format)
            else:
                request = fetch_parser.parse_v0_request(body, self.object_format, version=version)
        except QuorepoError as error:
            return error_packet(str(error))
        if isinstance(request, fetch_request.LsRefsRequest):
            return b"".join(upload_pack.ls_refs(request, self.view()))
        if isinstance(request, fetch_request.ObjectInfoRequest):
            infos = self.run_job(ObjectInfos(request.oids, self.view().tips()))
            return object_info.object_info_answer(request, infos)
        if isinstance(request, fetch_request.BundleUriRequest):
            return base_bundle.bundle_uri_answer(None)
        if not request.wants and not request.haves and not request.want_refs:
            return fetch_answer.fetch_preamble(request, fetch_request.Negotiation())
        return self.fetch(request)

    def receive(self, body: bytes) -> bytes:
        """The answer to a POST of git-receive-pack; C git takes the pack in."""
        parser = receive_pack.ReceivePackParser(self.object_format)
        # In two halves, as a body may arrive.
        middle = len(body) // 2
        pack = parser.feed(body[:middle]) + parser.feed(body[middle:])
        parser.close()
        if not parser.commands:  # git's probe before a large push
            return b""
        self.pushed = parser
        unpack = "ok"
        if parser.expects_pack:
            index = ("index-pack", "--stdin", "--fix-thin", "--strict")
            done = subprocess.run(
                ["git", *index], input=pack, cwd=self.source, env=ENVIRONMENT | BARE,
                capture_output=True, check=False,
            )  # fmt: skip
            if done.returncode:
                unpack = done.stderr.decode().strip()
        statuses: list[tuple[bytes, receive_pack.RefStatus]] = []
        for command in parser.commands:
            statuses.append((command.name, self._update(command, unpack)))
        self.refresh()
        report = receive_pack.PushReport(unpack, statuses)
        return receive_pack.push_progress(
            "checked by a test\n", parser.capabilities
        ) + receive_pack.report_status(report, parser.capabilities)

    def _update(self, command: receive_pack.RefCommand, unpack: str) -> receive_pack.RefStatus:
        if unpack != "ok":
            return receive_pack.Ng("unpacker error")
        if command.name.endswith(b"/unknown"):
            return receive_pack.Unknown()
        zero = bytes(self.object_format.hash_bytes)
        done = git(
            "update-ref",
            command.name.decode(),
            (command.new or zero).hex(),
            (command.old or zero).hex(),
            cwd=self.source,
            check=False,
        )
        return receive_pack.Ng("stale info") if done.returncode else receive_pack.Ok()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    repository: StoredRepository

    def log_message(self, format: str, *args: object) -> None:
        """Quiet."""

    def _version(self) -> int:
        found = re.search(r"version=(\d)", self.headers.get("Git-Protocol", ""))
        return int(found.group(1)) if found else 0

    def do_GET(self) -> None:
        service = self.path.partition("service=")[2]
        view = self.repository.view()
        version = self._version()
        body = encode(b"# service=" + service.encode() + b"\n") + FLUSH
        if service == "git-receive-pack":
            body += advertise_receive_pack(view, min(version, 1))
        elif version == 2:
            body = advertise_capabilities_v2(view.object_format)
        else:
            body += advertise_upload_pack_v0(view, version)
        self._send(body, f"application/x-{service}-advertisement")

    def do_POST(self) -> None:
        body = self._body()
        service = self.path.rpartition("/")[2]
        if service == "git-receive-pack":
            answer = self.repository.receive(body)
        else:
            answer = self.repository.answer(self._version(), body)
        self._send(answer, f"application/x-{service}-result")

    def _body(self) -> bytes:
        body = request_body(self)
        return gzip.decompress(body) if self.headers.get("Content-Encoding") == "gzip" else body

    def _send(self, body: bytes, content_type: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextlib.contextmanager
def serve(repository: StoredRepository) -> Iterator[str]:
    """Serves one repository on loopback; yields its URL."""
    handler = type("Handler", (_Handler,), {"repository": repository})
    server = MockServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}/repository.git"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
