"""Finds the branches and tags whose name is the full id of a commit that they do not point to.

pip and `git clone --branch` prefer such a ref to the commit, so it replaces a pinned version.
"""

import re
from collections.abc import Sequence

from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.history.rules.rule_jobs import NewPack, open_with_new
from quorepo.storage.packs.packfile import COMMIT
from quorepo.storage.workers.jobs import Job, JobContext

Ref = tuple[bytes, bytes]  # name and value

_ID_AS_NAME = re.compile(rb"refs/(?:heads|tags)/([0-9a-fA-F]{40}|[0-9a-fA-F]{64})")
_NAMED_MAX = 3


def misleading_id(name: bytes, value: bytes | None) -> bytes:
    """Returns the object id that a branch or tag is named after, unless the ref points to that
    object; otherwise an empty string.
    """
    if not (value and (found := _ID_AS_NAME.fullmatch(name))):
        return b""
    oid = bytes.fromhex(found[1].decode())
    return oid if len(oid) == len(value) and oid != value else b""


def misnamed(reader: CommitReader, refs: Sequence[Ref]) -> list[Ref]:
    """Returns the refs whose name is the full id of a stored commit to which they do not point."""
    objects = reader.objects
    return [
        (name, value)
        for name, value in refs
        if (oid := misleading_id(name, value))
        and oid in objects
        and objects.object_type(oid) == COMMIT
        and oid not in reader.roots([value]).commits
    ]


def misnamed_warning(refs: Sequence[Ref]) -> str:
    """Returns an ASCII warning about refs whose name is the id of another commit."""
    names = ", ".join(name.decode() for name, _ in refs[:_NAMED_MAX])
    more = f" and {len(refs) - _NAMED_MAX} more" if refs[_NAMED_MAX:] else ""
    return (
        f"{names}{more}: the name is the id of another commit, so tools such as pip take the ref "
        "in place of that commit; rename or delete the ref"
    )


class FindMisnamed(Job[list[Ref]]):
    """The job that finds the refs that are named after the id of a commit to which they do not
    point. With `tips`, only the commits that these reach count.
    """

    name = "rules"
    packs: Sequence[NewPack]
    refs: Sequence[Ref]
    tips: Sequence[bytes] | None

    def run(self, context: JobContext) -> list[Ref]:
        """Returns the given refs that are named after a commit to which they do not point."""
        reader = open_with_new(context.repository, self.packs)
        found = misnamed(reader, self.refs)
        if self.tips is None or not found:
            return found
        named = list({misleading_id(*ref) for ref in found})
        unreached = set(commits_between(reader, named, reader.roots(self.tips).commits).new)
        return [ref for ref in found if misleading_id(*ref) not in unreached]
