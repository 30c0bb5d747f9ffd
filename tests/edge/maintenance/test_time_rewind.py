"""After the clocks were far ahead, one command brings the cluster back."""

import contextlib
import json
import shutil
import time
from datetime import UTC, datetime
from unittest import mock

import pytest
from support.access import add_user, mint, reading
from support.cli import runner
from support.edge import TOKEN
from support.issuers import Platform
from support.pages import Browser
from support.waiting import eventually

from quorepo import errors
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import OutcomeUnknown, Rejected, Unavailable
from quorepo.v1.cluster_pb2 import RewindTimeRequest

JUMP_S = 400 * 86_400


@pytest.fixture(autouse=True)
def paused(api):
    api.under_test.core.condition = core_pb2.CoreCondition(deletion_pause_s=3600)


@contextlib.contextmanager
def clocks_ahead(api):
    edge, real_ns = api.under_test.edge, time.time_ns
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: real_ns() + JUMP_S * 10**9)
        # An entry in each group.
        api.under_test.do(edge.maintenance.history_cuts.cut(Origin.of_node("test"), 1))
        api.under_test.do(edge.replica.directory.confirm())
        yield


def rewind(client, off_s=0):
    return client.call(RewindTimeRequest(now={"seconds": int(time.time()) + off_s}))


def test_cluster_time_rewind_restores_valid_credentials_but_not_revoked_or_future_ones(
    api, client, team, endpoint, tmp_path
):
    app = client.repositories.create(f"{team}/app").path
    user, leaver, platform = add_user(api, "read"), add_user(api, "read"), Platform(api, team)
    good = [user.token, mint(api, app), platform.token(sub="bob")]
    bad = [leaver.token, platform.token(sub="ada")]
    with clocks_ahead(api):
        late = add_user(api, "read")
        bad += [mint(api, app), platform.token(sub="ada", iat=JUMP_S, exp=JUMP_S + 600)]
        assert [reading(api, app, token) for token in bad[2:]] == ["OK", "OK"]
        client.users.revoke_token(leaver.user, leaver.id)
        client.access.revoke_issued(platform.name, sub="ada")
        browser = Browser(api.under_test.address).sign_in(TOKEN)
        assert browser.get(f"/{app}.git/").status == 200
    run = runner(tmp_path, endpoint)
    assert late.id in run("cluster", "rewind-time", "--dry-run").stdout
    assert run("cluster", "rewind-time").exit_code  # not confirmed
    assert {reading(api, app, token) for token in good} == {"UNAUTHENTICATED"}
    for was_ahead in (True, False):
        report = json.loads(run("cluster", "rewind-time", "--yes", "-o", "json").stdout)
        assert (report["was_ahead"], [one["id"] for one in report["issued"]]) == (
            was_ahead,
            [late.id],
        )
    good += [mint(api, app), platform.token(sub="ada", iat=2)]
    assert {reading(api, app, token) for token in good} == {"OK"}
    assert {reading(api, app, token) for token in bad} == {"UNAUTHENTICATED"}
    assert browser.get(f"/{app}.git/").status != 200
    with clocks_ahead(api):  # when their date really comes
        assert {reading(api, app, token) for token in bad} == {"UNAUTHENTICATED"}
    rewind(client)


def test_token_expiry_uses_the_corrected_time_immediately_after_a_rewind(api, client, team):
    app, user = client.repositories.create(f"{team}/app").path, add_user(api, "read")
    with clocks_ahead(api):
        assert reading(api, app, user.token) == "UNAUTHENTICATED"

    with mock.patch.object(api.under_test.edge.replica.directory, "_read_log_time"):
        rewind(client)
        verdict, minted = reading(api, app, user.token), mint(api, app)

    with clocks_ahead(api):
        a_year_later = reading(api, app, minted)
    rewind(client)
    assert (verdict, a_year_later) == ("OK", "UNAUTHENTICATED")


def test_rewind_lists_the_repositories_destroyed_by_the_clock_jump(
    api, client, team, endpoint, tmp_path
):
    run = runner(tmp_path, endpoint)
    gone, purged = (client.repositories.create(f"{team}/{name}") for name in ("gone", "purged"))
    client.repositories.delete(gone.path)
    client.repositories.delete(purged.path)
    assert run("repo", "purge", purged.path, "--yes").exit_code == 0
    with clocks_ahead(api):
        command = Origin.of_node("test").command()
        command.empty_tombstones.repository_ids.append(gone.repository_id)
        api.under_test.do(api.under_test.edge.base.core.propose(1, command, 10))
    expired = run("user", "add", "newcomer").stderr
    assert "with a new request id" in expired
    assert "harmless" not in expired
    assert [path for path in rewind(client).unrecoverable if team in path] == [gone.path]


def test_nothing_expires_while_deletion_is_paused_and_intact_repos_can_be_undeleted(
    api, client, team, work
):
    repositories, edge, ids = client.repositories, api.under_test.edge, {}
    brief = repositories.create(f"{team}/brief", expires_in_s=3600)
    for name in ("brief", "whole", "swept"):
        work.commit(name)
        work.git("push", api.under_test.url(f"{team}/{name}"), "main")
        ids[name] = repositories.get(f"{team}/{name}").repository_id
    repositories.delete(f"{team}/whole")
    repositories.delete(f"{team}/swept")
    swept = edge.replica.states.layout(1).retired / f"{ids['swept']}.git"
    eventually(swept.exists)
    shutil.rmtree(swept)
    with clocks_ahead(api):
        api.under_test.do(edge.maintenance.expiry.delete_due())
        with pytest.raises(errors.ApiError, match="deletion is paused"):
            repositories.prune(brief.path)
    answer = rewind(client)
    assert answer.recoverable == [f"{team}/whole"]
    assert [path for path in answer.unrecoverable if team in path] == [f"{team}/swept"]
    assert repositories.get(brief.path).expire_time == brief.expire_time
    repositories.undelete(ids["whole"])
    with pytest.raises(errors.ApiError, match="any more"):
        repositories.undelete(ids["swept"])


@pytest.mark.parametrize("cause", ["the pause has ended", "history was cut"])
def test_deleted_repository_whose_files_may_be_gone_is_reported_unrecoverable(
    api, client, team, cause
):
    node = api.under_test
    client.repositories.delete(path := client.repositories.create(f"{team}/gone").path)
    cut_ms = node.edge.base.clock.now_ms() + 1
    with clocks_ahead(api):
        if cause == "history was cut":
            node.do(node.edge.maintenance.history_cuts.cut(Origin.of_node("test"), cut_ms))
        else:
            node.core.condition.deletion_pause_s = 0
    assert path in rewind(client).unrecoverable


def test_retry_whose_result_was_lost_in_the_clock_jump_gets_outcome_unknown(api, client, team):
    client.repositories.create(f"{team}/app")
    request_id = str(new_request_uuid())
    client.repositories.delete(f"{team}/app")  # as that request would have
    with clocks_ahead(api):
        pass
    rewind(client)
    with pytest.raises(errors.OutcomeUnknown):
        client.repositories.delete(f"{team}/app", request_id=request_id)


def test_rewind_to_a_time_before_this_release_is_refused(api):
    with pytest.raises(Rejected, match="before this release"):
        api.under_test.edge.maintenance.time_rewind._check_clocks(
            RewindTimeRequest(now={"seconds": 5}), 5000
        )


def test_point_in_time_read_is_refused_only_if_changes_were_made_during_the_jump(
    api, client, team, work
):
    def push(name):
        work.commit("more")
        work.git("push", api.under_test.url(f"{team}/{name}"), "main")

    def listing(name, moment):
        url = api.under_test.url(f"{team}/{name}.git/at/{moment}")
        return work.git("ls-remote", url, check=False)

    push("busy")
    push("quiet")
    with clocks_ahead(api):
        during = f"{datetime.now(UTC):%FT%T.%f}"[:-3] + "Z"
        push("busy")
    answer = rewind(client)
    assert "no reliable date" in listing("busy", during).stderr
    with pytest.raises(errors.InvalidArgument, match="no reliable date"):
        client.refs.restore(f"{team}/busy", at=datetime.fromisoformat(during))
    assert "main" in listing("quiet", during).stdout
    tip = work.git("rev-parse", "main").stdout.strip()
    assert tip in listing("busy", answer.to_time.ToJsonString()).stdout


def test_rewind_refuses_a_wrong_clock_and_completes_after_an_interruption(api, client):
    core, propose = api.under_test.core, api.under_test.core.propose

    async def without_directory(group, *rest):
        if group == 0:
            raise Unavailable("no leader")
        return await propose(group, *rest)

    with clocks_ahead(api):
        late = add_user(api)
    with pytest.raises(errors.ApiError, match="not the caller's time"):
        rewind(client, off_s=3600)
    with (
        mock.patch.object(core, "ahead_ms", 10**7),
        pytest.raises(errors.ApiError, match="majority"),
    ):
        rewind(client)
    request = RewindTimeRequest(now={"seconds": int(time.time())})
    with mock.patch.object(core, "propose", without_directory), pytest.raises(OutcomeUnknown):
        api.under_test.do(
            api.under_test.edge.maintenance.time_rewind.run(request, Origin.of_node("test"))
        )
    assert [one.id for one in rewind(client).issued] == [late.id]
    assert not rewind(client).was_ahead
