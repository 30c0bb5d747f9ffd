"""The stored settings of mirrors. They belong here because a pull mirror blocks pushes."""

import hashlib
import re
from fnmatch import fnmatchcase

import msgspec

from quorepo.cluster.state.lookups.mirrors import any_sealed
from quorepo.cluster.state.machine.lookups.access import policies_on
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR
from quorepo.rpc.edge.access.ref_patterns import BRANCHES_AND_TAGS, compile_patterns
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.names import last_argument

PULL = "pull"  # the name of a repository's only pull mirror
NOT_FOLLOWED = "it is outside the folder's --only, or has characters that cannot be mirrored"
# Servers read `%2e`, `..;` and the like in their own ways, so only plain names go into a URL.
_PLAIN_NAME = re.compile(r"\.*[\w~+-][\w.~+-]*", re.ASCII)
_AZURE_SUFFIX = re.compile(r"(/_git/[^/]+)\.git$")


class FolderOptions(msgspec.Struct, frozen=True):
    """The settings of a folder whose repositories are mirrored at their first read.

    See `MirrorFolder` in protos/quorepo/v1/mirror.proto.
    """

    path: str
    repositories: tuple[str, ...]
    max_age_s: float
    wait_s: float
    refuse_stale: bool
    expire_s: float
    on_demand: bool = False
    forge_decides: bool = False
    evict: bool = False

    @property
    def advice_to_serve_stale(self) -> str:
        """The hint, for an error message, on how an admin lets this mirrored folder serve its last
        known refs.
        """
        command = f"quorepo mirror resume --no-refuse-stale {last_argument(self.path)}"
        return f"an admin can allow old refs with: {command}"


class MirrorRecord(msgspec.Struct, frozen=True):
    """A mirror's stored settings. See `Mirror` in protos/quorepo/v1/mirror.proto."""

    url: str
    authorization: str
    refs: tuple[str, ...]
    overwrite: bool
    interval_s: float
    owner: bytes  # see owners.py
    timeline: int  # in which it was added or resumed
    request_id: str  # that stored it, so that no two records are equal
    accepted_loss: bytes = b""  # the `loss` of its state when an admin accepted that
    folder: FolderOptions | None = None
    inherits: bool = False  # a folder created it, and has its owner, credential and options
    continues: str = ""  # the `lineage` of the record before, if running work may continue
    is_sealed: bool = False  # it holds what a forge showed only to some; see `is_sealed` below
    # Its folder refused stale reads when it created this mirror. That counts once the folder no
    # longer follows it. Stored only if it is true.
    refuses_as_orphan: bool | msgspec.UnsetType = msgspec.UNSET

    def __repr__(self) -> str:
        return f"MirrorRecord({self.url!r})"

    @property
    def remote_url(self) -> str:
        """The URL of the mirror's remote repository, for requests and for display. Azure DevOps
        refuses the `.git` that a folder appends.

        The stored URL keeps it, as in the records of all releases.
        """
        return _AZURE_SUFFIX.sub(r"\1", self.url) if self.inherits else self.url

    @property
    def lineage(self) -> str:
        """The id of this version of a mirror's settings, which changes when the mirror is
        reconfigured.

        A new credential keeps it, so that a run under way continues.
        """
        return self.continues or self.request_id

    @property
    def patterns(self) -> tuple[str, ...]:
        """The mirror's ref patterns; by default all branches and tags, or all refs for a cache."""
        return self.refs or (
            ("refs/*",) if self.folder and self.folder.on_demand else BRANCHES_AND_TAGS
        )

    @property
    def forge_decides(self) -> bool:
        """Whether the upstream forge, instead of the cluster's grants, decides who may read the
        mirror.
        """
        return self.folder is not None and self.folder.forge_decides

    @property
    def matcher(self) -> re.Pattern[bytes]:
        """The regex that matches the full names of the refs that the mirror copies."""
        return compile_patterns(*self.patterns, with_tags=True)

    @property
    def refuses_stale(self) -> bool:
        """Whether a read fails, rather than get old refs, when the mirror cannot be updated."""
        return self.folder.refuse_stale if self.folder else bool(self.refuses_as_orphan)

    def url_for(self, path: str) -> str:
        """Returns the upstream URL of the repository at `path` in this mirrored folder; empty if
        the folder does not mirror that path.
        """
        assert self.folder is not None
        rest = path.removeprefix(self.folder.path)
        is_chosen = any(fnmatchcase(rest, each) for each in self.folder.repositories or ("*",))
        is_plain = all(map(_PLAIN_NAME.fullmatch, rest.split("/")))
        return f"{self.url}{rest}.git" if is_chosen and is_plain else ""


def folder_of(directory: Directory, path: str) -> MirrorRecord | None:
    """Returns the nearest mirrored folder above a normalized path; None if there is none, or its
    patterns exclude the path.
    """
    return directory.remembered(_folder_of, directory, path) if directory.is_in_use else None


def _folder_of(directory: Directory, path: str) -> MirrorRecord | None:
    nearest = nearest_folder(directory, path)
    return nearest if nearest and nearest.url_for(path) else None


def nearest_folder(directory: Directory, path: str) -> MirrorRecord | None:
    """Returns the nearest mirrored folder above a path, even if its patterns exclude the path."""
    rows = directory.rows(policies_on, MIRROR, Resource(path).scopes)
    return decoded(max(rows, key=lambda row: len(row.scope)).record) if rows else None


def any_forge_decides(directory: Directory) -> bool:
    """Returns whether the cluster has any mirror whose upstream forge, instead of the cluster's
    grants, decides who may read it.
    """
    return directory.is_in_use and bool(directory.rows(any_sealed))


def is_sealed(directory: Directory, resource: Resource) -> bool:
    """Returns whether a repository is a mirror that only admins, and the clients that its upstream
    forge authorizes, may read.
    """
    return directory.is_in_use and directory.remembered(_is_sealed, directory, resource)


def _is_sealed(directory: Directory, resource: Resource) -> bool:
    rows = directory.rows(policies_on, MIRROR, resource.scopes)
    if not any(decoded(row.record).is_sealed for row in rows):
        return False
    own = [decoded(row.record) for row in rows if row.scope == resource.repository_id]
    if any(record.is_sealed for record in own):
        return True
    folder = folder_of(directory, resource.path)  # an ordinary one may lie inside a sealed one
    is_followed = not resource.repository_id or any(record.inherits for record in own)
    return is_followed and folder is not None and folder.forge_decides


def forge_authenticates(directory: Directory, path: str) -> bool:
    """Returns whether a normalized path belongs to a mirror whose clients are authenticated by its
    upstream forge.
    """
    rows = directory.rows(policies_on, MIRROR, directory.resource(path).scopes)
    return any(decoded(row.record).is_sealed for row in rows)


def encoded(record: MirrorRecord) -> bytes:
    """Encodes a mirror's settings as JSON for storage. The index `SEALED_MIRRORS` searches these
    bytes.
    """
    return msgspec.json.encode(record)


def decoded(record: bytes) -> MirrorRecord:
    """Decodes a mirror's settings from their stored JSON."""
    return msgspec.json.decode(record, type=MirrorRecord)


def digest_of(record: bytes) -> bytes:
    """Returns the SHA-256 of a mirror's encoded settings, which identifies that version of them."""
    return hashlib.sha256(record).digest()
