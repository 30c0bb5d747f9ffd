"""git prints a lost race in the words on which tools such as Kargo retry."""

import pytest
from support.edge import TOKEN
from support.git import through_the_api
from support.ssh import make_key, needs_openssh, with_key


@pytest.mark.parametrize("door", ["http", "grpc", pytest.param("ssh", marks=needs_openssh)])
@pytest.mark.parametrize("atomic", ["--atomic", "--no-atomic"])
@pytest.mark.parametrize("moment", ["before the pack", "before apply"])
def test_push_that_loses_a_race_is_refused_with_gits_cannot_lock_ref_message(
    api, admin, app, work, push, user, after_job, tmp_path, door, atomic, moment
):
    listen, via = api.under_test.edge.config.listen, {}
    if door == "ssh":
        admin.users.add_key(user.user, make_key(tmp_path / "key"))
        via = {"url": f"ssh://git@{listen.ssh}/{app}", "environment": with_key(tmp_path / "key")}
    elif door == "grpc":
        via = {"url": f"ssh://127.0.0.1/{app}", "environment": through_the_api(listen.grpc, TOKEN)}
    old, rival = work.head(), admin.refs.get(app, "refs/heads/other").oid
    win = ("push", "--quiet", "--no-verify", api.under_test.url(app), "+other:main")
    if moment == "before apply":
        after_job("ingest", lambda: work.git(*win))
    else:  # git runs this hook after it has read the server's refs
        hook = work.path / ".git/hooks/pre-push"
        hook.parent.mkdir(exist_ok=True)
        hook.write_text(f"#!/bin/sh\ngit {' '.join(win)}\n")
        hook.chmod(0o700)
    work.commit("mine")
    assert push(atomic, "main", "main:new", **via)["main"] == (
        f"cannot lock ref 'refs/heads/main': stale info: expected {old}, is {rival}"
    )
