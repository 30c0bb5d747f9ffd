"""Carries a plan out. Each step starts from what the cluster has, so a repeat goes on.

A new repository is filled under a temporary path and then renamed. That path lies in the same
folder, so the same grants, rules and callbacks judge its content.
"""

from __future__ import annotations

import dataclasses
import hashlib
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from quorepo import Client, errors
from quorepo.rpc.cli.restore.fetched_objects import fetch_objects
from quorepo.rpc.cli.restore.object_push import ObjectPush
from quorepo.rpc.cli.restore.present import in_batches, live_repository
from quorepo.rpc.cli.restore.repository_plan import Plan, compare
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.storage.git.refnames import check_new_name
from quorepo.types import RefChange, RefUpdate, Revision

# After these errors the same command may succeed later.
_BREAKS = (Unavailable, errors.Unavailable, errors.OutcomeUnknown, errors.Unauthenticated)


@dataclasses.dataclass(slots=True)
class Restorer:
    """Restores one repository. Raises QuorepoError and ApiError."""

    client: Client
    plan: Plan
    scratch: Path
    on_bytes: Callable[[int], None]
    revision: Revision | None = None  # of the transaction that changed the refs in place

    def run(self) -> None:
        with tempfile.TemporaryDirectory(dir=self.scratch) as folder:
            if self.plan.action == "create":
                self._create(Path(folder))
            elif self.plan.action == "update":
                self._update(Path(folder))

    def _update(self, folder: Path) -> None:
        plan, left = self.plan, self.plan.changes
        objects = fetch_objects(plan, folder, self.on_bytes)
        now = self.client.repositories.get(plan.path)
        if now.repository_id != plan.former.row.repository_id:
            raise Rejected(f"another repository took the path {plan.path!r} meanwhile")
        if plan.lacking:
            left = ObjectPush(self.client, plan, objects, folder).send(atomic=True)
        if left:
            self.revision = self._set_refs(plan.path, left)
        elif plan.changes:
            first = plan.changes[0]  # git's report names no revision
            log = self.client.refs.log(plan.path, first.name)
            self.revision = next((e.revision for e in log if e.new_oid == first.new_oid), None)
        self._set_head(plan)

    def _create(self, folder: Path) -> None:
        former, repositories = self.plan.former, self.client.repositories
        row, parent = former.row, "".join(self.plan.path.rpartition("/")[:2])
        start = f"{parent}.restoring-{_digest(row.repository_id, self.plan.path)}-"
        path = start + _digest(former.refs(), former.head, row.description, row.read_only)
        for left in list(repositories.list(start)):
            if left.path != path:  # it has the objects of another moment
                self._drop(left.path)
        try:
            self._fill(path, folder)
            repositories.rename(path, self.plan.path)
        except _BREAKS:
            self.plan.notes.append(f"a repeat goes on with what {path!r} has")
            raise
        except (Rejected, errors.ApiError):
            self._drop(path)
            raise

    def _fill(self, path: str, folder: Path) -> None:
        client, former, row = self.client, self.plan.former, self.plan.former.row
        plan = compare(client, former, path)
        objects = fetch_objects(plan, folder, self.on_bytes)
        plan.live = plan.live or client.repositories.create(
            path,
            # The API takes a name that `git branch` refuses only once the push has made the branch.
            default_branch=b"" if row.head_open or check_new_name(row.head) else row.head,
            object_format=former.object_format.value,
        )
        left = plan.changes
        if plan.lacking:
            left = ObjectPush(client, plan, objects, folder).send(atomic=False)
        in_batches(lambda batch: self._set_refs(path, batch), left)
        plan.live = client.repositories.get(path)  # an open HEAD has followed the branches
        self._set_head(plan)
        if not plan.has_settings:
            client.repositories.update(path, description=row.description, read_only=row.read_only)
        if compare(client, former, path).action != "none":
            raise Rejected(f"another writer changed {path!r} meanwhile")

    def _drop(self, path: str) -> None:
        try:
            if live_repository(self.client, path):
                self.client.repositories.delete(path)
        except errors.ApiError as error:
            self.plan.notes.append(f"the unfinished repository {path!r} is left: {error}")

    def _set_refs(self, path: str, changes: Sequence[RefChange]) -> Revision:
        updates = [RefUpdate(one.name, one.new_oid, one.old_oid) for one in changes]
        return self.client.refs.update(path, updates)[0]

    def _set_head(self, plan: Plan) -> None:
        if plan.live and plan.moves_head:
            self.client.refs.set_head(
                plan.path,
                branch=None if plan.former.detached_head else plan.former.head,
                oid=plan.former.detached_head or None,
                expected_branch=plan.live.head or None,
                expected_oid=plan.live.detached_head_oid or None,
            )


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]
