"""An upgrade from a release without replicated users changes no right, and then allows users."""

from __future__ import annotations

import grpc
import pytest
from support.api.api_calls import call_at
from support.nodes.demo_access import PATH, bundle_url, download, git_status, new_user, push_app
from support.waiting import eventually

from quorepo.cluster.state.levels import LEVEL, SINCE
from quorepo.rpc.cli.demo import demo_folder
from quorepo.rpc.common.tokens import token_digest
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide

pytestmark = pytest.mark.system

BEFORE_USERS = [release for release in RELEASES if release.level < SINCE["change_access"]][-1]
# By token: the status of a clone and of a push.
RIGHTS = {"read": [200, 403], "write": [200, 200], "unknown": [401, 401], "": [401, 401]}


def check_rights(demo):
    services = ("git-upload-pack", "git-receive-pack")
    demo.wait_ready(*demo.nodes)
    for node in demo.nodes:
        assert {t: [git_status(demo, node, t, s) for s in services] for t in RIGHTS} == RIGHTS


def test_rights_stay_and_users_wait_for_the_last_old_member(pytestconfig, tmp_path):
    demo = MixedDemo(tmp_path / "demo", provide(BEFORE_USERS, pytestconfig.cache.mkdir("released")))
    demo_folder.prepare(demo.directory, 3, demo.base_port)
    with (demo.directory / "secrets/tokens").open("a") as file:
        for role in ("read", "write"):
            file.write(f'\n{role} = {{ role = "{role}", sha256 = "{token_digest(role).hex()}" }}\n')
    with demo:
        push_app(demo, tmp_path / "work")
        check_rights(demo)
        demo.switch("n1", OURS)
        demo.switch("n2", OURS)
        check_rights(demo)
        eventually(lambda: demo.levels("n1")[1]["n2"] == LEVEL, what="n2 has registered")
        with pytest.raises(grpc.RpcError, match=r"n3 \(.*older quorepo; nothing was changed"):
            new_user(demo)
        for node in ("n1", "n3"):  # a released member would give the learner a vote
            for command in (("token", "--learner"), ("demote", "n2", "--yes")):
                refused = demo.cli("node", *command, node=node, check=False)
                cause = "an upgrade" if (node, command[0]) == ("n3", "demote") else "older"
                assert (refused.stdout, cause in refused.stderr) == ("", True), refused.stderr
        old_url = bundle_url(demo, "n3", "read")
        assert download(demo, "n1", old_url) == 200
        assert download(demo, "n3", bundle_url(demo, "n1", "read")) == 200
        assert "tokens_file" not in demo.cli("cluster", "health", check=False).stdout

        demo.switch("n3", OURS)
        eventually(lambda: demo.levels("n1")[0] == LEVEL, what="the new level")
        assert download(demo, "n1", old_url) == 403
        user = call_at(demo, "n1", "UserService/AddUser", user="ada")
        assert git_status(demo, "n1", user.token) == 404
        call_at(demo, "n1", "AccessService/SetGrant", subject="ada", role="ROLE_READ", path=PATH)
        check_rights(demo)
        assert [git_status(demo, node, user.token) for node in demo.nodes] == [200] * 3
        assert download(demo, "n3", bundle_url(demo, "n1", user.token)) == 200
