"""Refuses a folder as the target of a rename, a fork or an import.

`repo rename team/app archive/` reads like `mv`, but would make a repository `archive`, outside the
rules of `archive/`. Programs may rely on the slash being ignored, so only a folder that is in use
is refused. The answer depends only on what the caller can see, so it reveals no other folder.
"""

import dataclasses

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.policy_kinds import RULE
from quorepo.rpc.edge.access.grants import subjects_of
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.names import names_a_folder, normalize_path

_START = ("", "")  # of a listing of rules or grants
_OWN_GRANTS_MAX = 100


@dataclasses.dataclass
class FolderTargets:
    """Refuses an existing folder, such as `team/`, as the new path of a renamed, forked or imported
    repository.
    """

    directory: Directory
    guard: Guard
    visible_repositories: VisibleRepositories

    async def check(self, identity: Identity, target: str, source: str = "") -> None:
        """Raises InvalidArgument if a repository's new path, `target`, ends with a slash and names
        a folder that the caller can see is in use.

        `source` is the path that the repository comes from; the error suggests its last part.
        """
        if not names_a_folder(target):
            return

        folder = await self.guard.named(target, with_storage=True)
        if await self.is_in_use(identity, folder):
            source = source and normalize_path(source)
            meant = folder.path + source.rpartition("/")[2]
            if meant in (folder.path, source):
                meant = f"{folder.path}NAME"
            raise InvalidArgument(
                f"{folder.path!r} is a folder, and not a path for a repository",
                unchanged=True,
                next_step=f"give the whole path, such as {meant!r}",
            )

    async def is_in_use(self, identity: Identity, folder: Resource) -> bool:
        """Returns whether the caller can see a repository, a rule or a grant in the folder."""
        found, _ = await self.visible_repositories.readable_page(identity, "", 1, folder.path)
        if found:
            return True

        rows = self.directory.many_rows
        if self.guard.administers(identity, folder):
            return bool(
                await rows(access.policies_around, RULE, folder.path, (), _START, 1)
                or await rows(access.grants_below, folder.path, "", _START, 1)
            )

        # Other callers know only of the grants that give them a role.
        for subject in subjects_of(self.directory, identity.account):
            own = await rows(access.grants_below, folder.path, subject, _START, _OWN_GRANTS_MAX)
            for grant, _path in own:
                is_on_folder = grant.scope.endswith("/") and grant.role != "none"
                if is_on_folder and self.guard.may(identity, "read", Resource(grant.scope)):
                    return True
        return False
