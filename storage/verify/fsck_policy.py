"""git's fsck messages and how severe each is when a push is checked (`receive.fsckObjects`).

Owns the table of fsck.h and the policy that relaxes single messages, as `receive.fsck.<msg-id>`
does. git checks what it receives strictly, so a warning of `git fsck` is an error here; infos are
let through. Knows nothing of objects.
"""

import json
from collections.abc import Mapping
from typing import Final, Literal, cast

from quorepo.storage.errors import InvalidArgument

Severity = Literal["ignore", "warn", "error"]

_ERRORS: Final[tuple[str, ...]] = (
    "badDate",
    "badDateOverflow",
    "badEmail",
    "badName",
    "badTimezone",
    "badTagObject",
    "duplicateEntries",
    "gitattributesBlob",
    "gitattributesLarge",
    "gitattributesLineLength",
    "gitattributesMissing",
    "gitmodulesBlob",
    "gitmodulesLarge",
    "gitmodulesMissing",
    "gitmodulesName",
    "gitmodulesPath",
    "gitmodulesSymlink",
    "gitmodulesUpdate",
    "gitmodulesUrl",
    "missingAuthor",
    "missingCommitter",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "missingTag",
    "missingTagEntry",
    "multipleAuthors",
    "treeNotSorted",
    "zeroPaddedDate",
    "emptyName",
    "fullPathname",
    "hasDot",
    "hasDotdot",
    "hasDotgit",
    "largePathname",
    "nulInCommit",
    "nullSha1",
    "zeroPaddedFilemode",
)

# Without these an object cannot be read, or what it refers to is not known: never relaxed.
# git makes badFilemode an info and takes an unknown mode for a gitlink; readers disagree about it,
# so here a mode that is no file, symlink, folder or gitlink is badTree.
_FATAL: Final[tuple[str, ...]] = (
    "badObjectSha1",
    "badParentSha1",
    "badTree",
    "badTreeSha1",
    "badType",
    "missingObject",
    "missingTree",
    "missingType",
    "missingTypeEntry",
    "nulInHeader",
    "unknownType",
    "unterminatedHeader",
)

_INFOS: Final[tuple[str, ...]] = (
    "badFilemode",
    "badTagName",
    "gitattributesSymlink",
    "gitignoreSymlink",
    "gitmodulesParse",
    "mailmapSymlink",
    "missingTaggerEntry",
)

# All but the first are known, so that a policy that was written for git is taken, and have no
# effect: git reports them of its own files of refs, and of signatures, which are not checked here.
_IGNORED: Final[tuple[str, ...]] = (
    "extraHeaderEntry",
    *("badPackedRefEntry", "badPackedRefHeader", "badRefContent", "badRefFiletype", "badRefName"),
    *("badReferentName", "badReftableFiletype", "badReftableTableName", "emptyPackedRefsFile"),
    *("packedRefEntryNotTerminated", "packedRefUnsorted", "refMissingNewline", "symlinkRef"),
    *("symrefTargetIsNotARef", "trailingRefContent", "badGpgsig", "badHeaderContinuation"),
)

# Harmless fsck errors in old histories. None changes what a checkout writes or runs.
HARMLESS: Final[dict[str, Severity]] = dict.fromkeys(
    (
        *("badDate", "badDateOverflow", "badEmail", "badName", "badTimezone", "missingAuthor"),
        *("missingCommitter", "missingEmail", "missingNameBeforeEmail", "missingSpaceBeforeDate"),
        *("missingSpaceBeforeEmail", "multipleAuthors", "zeroPaddedDate", "zeroPaddedFilemode"),
        "nulInCommit",
    ),
    "warn",
)

_DEFAULTS: Final[dict[str, Severity]] = {
    **dict.fromkeys((*_ERRORS, *_FATAL), "error"),
    **dict.fromkeys(_INFOS, "warn"),
    **dict.fromkeys(_IGNORED, "ignore"),
}
_BY_LOWER: Final = {message_id.lower(): message_id for message_id in _DEFAULTS}


def can_be_relaxed(message_id: str) -> bool:
    """Returns whether this fsck error may be downgraded, because objects that have it are still
    readable.
    """
    return message_id not in _FATAL


def advice_for(path: str, message_id: str) -> str:
    """Returns advice for a push that fsck refused: the setting that allows `message_id` in the
    repository `path`; empty if no setting does.
    """
    if not message_id or not can_be_relaxed(message_id):
        return ""
    key = json.dumps(path, ensure_ascii=False)  # TOML quotes in the same way
    return f'an operator can allow it under [git.fsck]: {key} = {{ {message_id} = "warn" }}'


class FsckPolicy:
    """How severe each fsck message is. The default is git's for received objects."""

    __slots__ = ("_severities", "overrides")

    def __init__(self, overrides: Mapping[str, str] | None = None) -> None:
        """Creates a policy. `overrides` maps git's message ids to ignore, warn or error.

        The case of an id does not matter. Raises InvalidArgument for an unknown id or severity, or
        for relaxing a check without which objects cannot be read.
        """
        self.overrides: dict[str, Severity] = {}
        for key, severity in (overrides or {}).items():
            message_id = _BY_LOWER.get(key.lower())
            if message_id is None:
                raise InvalidArgument(f"unknown fsck message id {key!r}")
            if severity not in ("ignore", "warn", "error"):
                raise InvalidArgument(f"fsck severity {severity!r} is not ignore, warn or error")
            if message_id in _FATAL and severity != "error":
                raise InvalidArgument(f"fsck message {message_id!r} cannot be relaxed")
            self.overrides[message_id] = cast(Severity, severity)
        self._severities: dict[str, Severity] = {**_DEFAULTS, **self.overrides}

    def severity(self, message_id: str) -> Severity:
        """Returns the severity of the fsck message with this id, which is spelled as in git."""
        return self._severities[message_id]

    def allowed(self) -> dict[str, Severity]:
        """Returns the fsck messages that are not treated as errors, with their severities."""
        return {key: severity for key, severity in self._severities.items() if severity != "error"}
