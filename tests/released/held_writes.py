"""What this release writes under the hold, and the checks of it after a rollback.

Rewrite it for each release that raises the level.
"""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest
from support.git import WorkTree, refs_of
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.load.operators import ADA
from support.pages import Browser

import quorepo
from quorepo import errors
from quorepo.types import FileAction
from released.mixed import MixedDemo


class HeldWrites:
    """Writes through the upgraded n1, and reads through n2."""

    def __init__(self, demo: MixedDemo, folder: Path) -> None:
        self._demo = demo
        self._work = WorkTree(folder)
        self._request_id = str(uuid.uuid4())

    def write(self) -> None:
        with self._demo.client("n1") as admin:
            self._create_and_leave(admin)
            self._commit_oid = self._commit(admin, b"first")
            with pytest.raises(errors.ApiError, match="another request"):
                self._commit(admin, b"second")
            self._move(admin)
            self._inherit(admin)
        self._bring_pointers()

        browser = self._browser("n1").sign_in(self._demo.token)
        self._cookies = dict(browser.cookies)
        assert browser.post("/-/sign-out").status == 303

    def check(self) -> None:
        """Checks what must hold in both releases."""
        with self._demo.client("n2") as admin:
            assert self._commit(admin, b"first") == self._commit_oid
            grants = {(one.subject, one.role, one.path) for one in admin.access.list("/")}
            assert grants >= {("carol", "admin", "team/own"), ("carol", "none", "moved")}
            [rule] = admin.rules.list("team/own")
            assert (rule.no_force, rule.pushers) == (False, ("dave",))
            # The last release must read the history of the new records too.
            assert "sign" in self._demo.cli("audit", "--since=all", node="n2").stdout
        for path in ("pointers", "unbundled"):
            assert refs_of(self._demo.url("n2", path))["refs/heads/main"] == self._work.head()

    def is_signed_out(self) -> bool:
        copy = self._browser("n2")
        copy.cookies.update(self._cookies)
        return "Sign out" not in copy.get("/").text

    def _create_and_leave(self, admin: quorepo.Client) -> None:
        token = admin.users.add("carol").token
        admin.access.grant("carol", "write", "team/")
        with quorepo.Client(self._demo.nodes["n1"].grpc, token=token) as carol:
            carol.repositories.create("team/own", default_branch="main")
            admin.access.revoke("carol", "team/")
            assert carol.repositories.exists("team/own")  # as on a node of the last release

    def _commit(self, admin: quorepo.Client, content: bytes) -> str:
        """Commits under the one request id, whose stored digest has the long form."""
        files = [FileAction("create", "file", content)]
        return admin.operations.commit_files(
            "team/own", "main", files, message="m", author=ADA, request_id=self._request_id
        ).commit_oid

    def _move(self, admin: quorepo.Client) -> None:
        """Moves an expiring repository out of a folder that excludes a reader."""
        admin.access.grant("carol", "read", "/")
        admin.access.grant("carol", "none", "secret/")
        admin.repositories.create("secret/app", expires_in_s=86400)
        with pytest.raises(errors.ApiError, match="needs level"):
            admin.repositories.rename("secret/app", "moved", keep_expiry=True)
        with pytest.raises(errors.ApiError, match="folder cannot be moved yet"):
            admin.repositories.rename("secret/", "elsewhere/")
        assert "will be deleted" in str(admin.repositories.rename("secret/app", "moved").warnings)

    def _inherit(self, admin: quorepo.Client) -> None:
        """Adds a user whom a rule still names."""
        admin.users.add("dave")
        admin.rules.set("team/own", "release", no_force=True)
        admin.rules.set("team/own", "release", pushers=["dave"], replace=True)
        admin.users.remove("dave")
        assert "inherits" in str(admin.users.add("dave").change.warnings)

    def _bring_pointers(self) -> None:
        self._work.commit("pointer", {"large": pointer(b"lost")})
        url = self._demo.url("n1", "pointers")
        assert "LFS files are missing" in self._work.git("push", url, "main", check=False).stderr
        self._work.git("push", WITHOUT_FILES, url, "main")

        self._work.git("bundle", "create", "all.bundle", "main")
        with self._demo.client("n1") as admin:
            admin.imports.from_bundle("unbundled", self._work.path / "all.bundle")

    def _browser(self, node: str) -> Browser:
        return Browser(self._demo.nodes[node].http.removeprefix("http://"))
