"""The `[git]` table of the configuration: what git clients get to see, and what they may push."""

from collections.abc import Mapping
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from quorepo.cluster.config_section import AbsolutePath
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.refnames import check_ref_name
from quorepo.storage.names import normalize_path
from quorepo.storage.verify.fsck_policy import FsckPolicy


def _check_prefix(prefix: str) -> str:
    problem = check_ref_name(prefix.encode() + b"/x")
    if problem is not None or prefix in ("refs", "refs/heads"):
        raise ValueError(
            f"{prefix!r} must be the start of ref names, as in 'refs/internal', without a trailing "
            "slash"
        )
    return prefix


# Harmless flaws that stay in the histories of well-known old projects for ever.
_OLD_HISTORY = {
    "badTimezone": "ignore",
    "missingSpaceBeforeDate": "ignore",
    "zeroPaddedFilemode": "ignore",
}
_ALL = "*"
_ALL_BELOW = "/*"


def _check_fsck(policies: Mapping[str, Mapping[str, str]]) -> dict[str, dict[str, str]]:
    checked: dict[str, dict[str, str]] = {}
    for path, overrides in policies.items():
        try:
            FsckPolicy(overrides)
            if path == _ALL:
                pattern = _ALL
            elif path.endswith(_ALL_BELOW):
                pattern = normalize_path(path.removesuffix(_ALL_BELOW)) + _ALL_BELOW
            else:
                pattern = normalize_path(path)
            checked[pattern] = dict(overrides)
        except InvalidArgument as error:
            raise ValueError(f"{path!r}: {error}") from error
    return checked


class GitSection(BaseModel):
    """What git clients can see and push. The API shows hidden refs to admins only."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    hidden_refs: tuple[Annotated[str, AfterValidator(_check_prefix)], ...] = Field(
        (),
        description="Prefixes of ref names (`refs/internal`) that git clients cannot see, fetch or "
        "push (git's transfer.hideRefs). They cannot fetch objects reachable only from such refs "
        "either. In the API only tokens with the admin role can see and change them.",
    )

    bundle_uri: bool = Field(
        True,
        description="Whether clients are offered the largest pack of a repository as a file at a "
        "signed URL (git's bundle-uri, for clients with transfer.bundleURI).",
    )

    serve_without_majority: bool = Field(
        False,
        description="Whether this node serves clones and fetches from its own data while the "
        "cluster has no majority. A warning tells clients how old the data may be. Pushes are "
        "still refused.",
    )

    fsck: Annotated[dict[str, dict[str, str]], AfterValidator(_check_fsck)] = Field(
        default_factory=dict,
        description="How pushes treat each fsck message id: ignore, warn or error (git's "
        'receive.fsck.<msg-id>). The keys are repository paths, "team/*" for all below a path, or '
        '"*" for all; the most specific path wins. By default badTimezone, missingSpaceBeforeDate '
        "and zeroPaddedFilemode, common in old histories, are ignored. A change to the file takes "
        "effect within seconds, without a restart.",
    )

    signing_key_file: AbsolutePath | None = Field(
        None,
        description="Private key (OpenSSH, or armored OpenPGP; no passphrase), mode 0600, that "
        "signs the server's commits where a rule says so.",
    )

    signing_email: str = Field(
        "quorepo@quorepo.invalid",
        pattern=r"^[^\s<>@\x00]+@[^\s<>@\x00]+$",
        description="The committer's address in the commits that the server signs.",
    )

    other_signing_key_files: tuple[AbsolutePath, ...] = Field(
        (),
        description="Public keys, one per file, also accepted as the server's: its next key and "
        "its former keys.",
    )

    def fsck_policy(self, path: str) -> FsckPolicy:
        """Returns the severities of fsck's checks for pushes to the repository at `path`."""
        overrides = {key.lower(): severity for key, severity in _OLD_HISTORY.items()}
        for pattern in (_ALL, *_patterns_of(path), path):
            found = self.fsck.get(pattern, {})
            overrides.update({key.lower(): severity for key, severity in found.items()})
        return FsckPolicy(overrides)

    @property
    def hidden_prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of the refs that are hidden from git clients (git.hidden_refs), as bytes."""
        return tuple(prefix.encode() for prefix in self.hidden_refs)


def _patterns_of(path: str) -> list[str]:
    """Returns the wildcard pattern of each folder above the path, the shortest first."""
    folders = path.split("/")[:-1]
    return ["/".join(folders[: i + 1]) + _ALL_BELOW for i in range(len(folders))]


def is_hidden(name: bytes, prefixes: tuple[bytes, ...]) -> bool:
    """Returns whether a ref is one of `prefixes` or below it, like git's ref_is_hidden()."""
    return any(name == prefix or name.startswith(prefix + b"/") for prefix in prefixes)
