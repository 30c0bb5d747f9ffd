"""Pushes the git objects that a repository's restored refs need and the running cluster lacks."""

import struct
import zlib
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from quorepo import Client
from quorepo.rpc.cli.restore.live_repository import missing_object_ids
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.rpc.edge.writes.push_checks import ATOMIC_FAILURE, DELETE_CURRENT, HIDDEN_REF
from quorepo.storage.errors import OutcomeUnknown, Rejected
from quorepo.storage.git.builder.pack_output import PackOptions
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.selector import select_objects
from quorepo.storage.git.objects.pack_entries import encode_header
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.pktline import FLUSH, encode, read_all
from quorepo.storage.git.protocol.receive_pack import Ng, Ok, Unknown, parse_report
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, PackFile
from quorepo.storage.verify.fsck_policy import FsckPolicy
from quorepo.storage.verify.ingest import ingest_bytes
from quorepo.types import RefChange, RefUpdate

_LEFT_TO_THE_API = (ATOMIC_FAILURE, DELETE_CURRENT, HIDDEN_REF)
_TIMEOUT_S = 6 * 3600.0


class ObjectPush:
    """Pushes to the running cluster the objects that a repository needs for its restore.

    `objects` holds the packs that were fetched from the backup. The body of the push request is
    written to a file in `folder`. The node checks the objects for `final_path`, which the
    repository gets when it is complete.
    """

    def __init__(
        self, client: Client, plan: Plan, objects: PackSet, folder: Path, final_path: str
    ) -> None:
        self._client = client
        self._plan = plan
        self._final_path = final_path
        self._objects = objects
        self._body = folder / "push"
        self._wants = tuple(map(bytes.fromhex, sorted(plan.lacking)))
        has_packs = plan.live and plan.live.pack_count
        self._common = self._held_commits() if plan.lacking and has_packs else ()

    def _held_commits(self) -> tuple[bytes, ...]:
        reader = CommitReader(self._objects)
        held = map(bytes.fromhex, set(self._plan.former.refs().values()) - self._plan.lacking)
        tips = reader.roots(held).commits
        unsure = commits_between(reader, reader.roots(self._wants).commits, tips).new
        lacking = missing_object_ids(self._client, self._plan.path, (oid.hex() for oid in unsure))
        return (*tips, *(oid for oid in unsure if oid.hex() not in lacking))

    def send(self, *, atomic: bool) -> list[RefChange]:
        """Pushes the missing objects and the ref changes of a repository's restore.

        Returns the changes that are left for the API, because a push can neither touch a hidden ref
        nor delete HEAD's branch.
        """
        changes = left = self._plan.changes
        if any(change.new_oid for change in changes):
            done = self._push(changes, self._objects, self._wants, atomic=atomic)
            left = [change for change in changes if change.name not in done]
            if any(change.new_oid and change.name in done for change in changes):
                return left
        if self._wants:
            self._carry()
        return left

    def _carry(self) -> None:
        """Pushes the objects under a temporary ref, since a pack is stored only with a ref.

        That ref names an empty blob: any other value could show hidden history to git clients.
        """
        object_format = self._objects.object_format
        data = struct.pack(">4sLL", b"PACK", 2, 1) + encode_header(BLOB, 0) + zlib.compress(b"")
        trailer = object_format.new_hash()
        trailer.update(data)
        nothing = PackSet([], object_format)
        made = ingest_bytes(data + trailer.digest(), nothing, [], StorageLimits(), FsckPolicy({}))
        assert made is not None
        pack = PackFile(self._body, self._body, made.digest, object_format)
        pack.preload(made.pack, made.index)
        (blob,) = pack.iter_oids()
        assert self._plan.live is not None
        name = b"refs/restoring/%d" % self._plan.live.revision.counter
        objects = PackSet([*self._objects.packs, pack], object_format)
        carrier = RefChange(name=name, old_oid="", new_oid=blob.hex())
        self._push([carrier], objects, (*self._wants, blob), atomic=True)
        self._client.refs.update(
            self._plan.path, [RefUpdate(name, "", None)], override_rules=self._plan.overrides_rules
        )

    def _push(
        self,
        changes: Sequence[RefChange],
        objects: PackSet,
        wants: tuple[bytes, ...],
        *,
        atomic: bool,
    ) -> set[bytes]:
        zero = objects.object_format.zero.hex()
        # Without `agent`, the node accepts the ref names that it refuses from git.
        options = f"\0report-status object-format={objects.object_format.value}"
        options += f" restore-to={quote(self._final_path)}"
        options += " override-rules" if self._plan.overrides_rules else ""
        options += " atomic" if atomic else ""
        request = FetchRequest(version=2, wants=wants, done=True, ofs_delta=True)
        negotiation = Negotiation(common=self._common)
        selection = select_objects(CommitReader(objects), request, negotiation)
        with self._body.open("wb") as file:
            for change in changes:
                ids = f"{change.old_oid or zero} {change.new_oid or zero} "
                file.write(encode(ids.encode() + change.name + options.encode()))
                options = ""
            file.write(FLUSH)
            file.flush()
            write_pack(file, selection, PackOptions(is_thin=bool(self._common)))
        transfers = self._client.transfers
        report = transfers.receive_pack(self._plan.path, self._body, timeout_s=_TIMEOUT_S)
        return _accepted(b"".join(report), [change.name for change in changes])


def _accepted(answer: bytes, names: Sequence[bytes]) -> set[bytes]:
    """Returns the refs that a push changed. Raises for a refusal that the API would give too."""
    lines = [line for line in read_all(answer) if isinstance(line, bytes)]
    if lines and lines[0].startswith(b"ERR "):  # the node refused the list of commands
        raise Rejected(f"the cluster refused the push: {lines[0][4:].decode(errors='replace')}")
    report = parse_report(lines, names)

    # Before any refusal, because the refusal of one ref says nothing about the others.
    if any(isinstance(status, Unknown) for _name, status in report.statuses):
        raise OutcomeUnknown("the outcome of the push is not known")
    if report.unpack != "ok":
        raise Rejected(f"the cluster refused the push: {report.unpack}")
    for name, status in report.statuses:
        if isinstance(status, Ng) and status.reason not in _LEFT_TO_THE_API:
            shown = name.decode("utf-8", "backslashreplace")
            raise Rejected(f"the cluster refused {shown}: {status.reason}")
    return {name for name, status in report.statuses if isinstance(status, Ok)}
