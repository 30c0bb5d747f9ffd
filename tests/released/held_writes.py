"""What this release writes under the hold, and the checks of it after a rollback.

Rewrite it for each release that raises the level.
"""

import uuid

import pytest
from support.load.operators import ADA

import quorepo
from quorepo import errors
from quorepo.types import FileAction
from released.mixed import MixedDemo


class HeldWrites:
    """Writes through the upgraded n1, and reads through n2."""

    def __init__(self, demo: MixedDemo) -> None:
        self._demo = demo
        self._request_id = str(uuid.uuid4())

    def write(self) -> None:
        with self._demo.client("n1") as admin:
            admin.repositories.create("team/held", default_branch="main")
            self._commit_oid = self._commit(admin)
            self._reuse_the_id(admin)
            self._replace_a_rule(admin)
            self._move_and_delete(admin)
            self._name_a_commit(admin)

    def check(self) -> None:
        """Checks what must hold in both releases."""
        with self._demo.client("n2") as admin:
            assert self._commit(admin) == self._commit_oid
            [rule] = admin.rules.list("ruled/")
            assert (rule.max_repositories, rule.protected_files) == (7, ())

            grants = {
                (one.role, one.path) for one in admin.access.list("/") if one.subject == "@ops"
            }
            assert grants == {("write", "/"), ("none", "old/"), ("none", "new/")}
            with pytest.raises(errors.NotFound, match="renamed to 'new/kept'"):
                admin.repositories.get("old/kept")
            with pytest.raises(errors.NotFound) as refusal:  # its deletion has freed this path
                admin.repositories.get("old/back")
            assert "renamed_to" not in refusal.value.metadata

    def _commit(self, client: quorepo.Client) -> str:
        files = [FileAction("create", "file", b"first")]
        return client.operations.commit_files(
            "team/held", "main", files, message="m", author=ADA, request_id=self._request_id
        ).commit_oid

    def _reuse_the_id(self, admin: quorepo.Client) -> None:
        token = admin.users.add("carol").token
        for _ in range(2):  # both releases must record the equal grant
            admin.access.grant("carol", "write", "team/")
        with (
            quorepo.Client(self._demo.nodes["n1"].grpc, token=token) as carol,
            pytest.raises(errors.ApiError, match="another caller"),
        ):
            self._commit(carol)

    def _replace_a_rule(self, admin: quorepo.Client) -> None:
        """Sends rules in the field `rule`, also to a node of the last release."""
        admin.rules.set("ruled/", "*", no_mirrors=True, protected_files=[".github/"])
        with self._demo.client("n2") as at_older_node:
            at_older_node.rules.set("ruled/", "*", max_repositories=7, replace=True)

    def _move_and_delete(self, admin: quorepo.Client) -> None:
        """Moves a folder that excludes a group, and deletes and undeletes a moved repository."""
        admin.access.grant("@ops", "write", "/")
        admin.access.grant("@ops", "none", "old/")
        for name in "kept", "back":
            admin.repositories.create(f"old/{name}")
        admin.repositories.rename("old/", "new/")
        admin.repositories.undelete(admin.repositories.delete("new/back").repository_id)

    def _name_a_commit(self, admin: quorepo.Client) -> None:
        """Nodes of the last release would ignore a token's commit, so no node mints one yet."""
        with self._demo.client("n2") as at_older_node:
            for client in (admin, at_older_node):
                with pytest.raises(errors.ApiError, match=r"the option commit needs .*level 18"):
                    client.access.mint_token("team/held", commit=self._commit_oid)
