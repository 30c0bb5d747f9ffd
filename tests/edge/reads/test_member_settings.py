"""An edge with default settings hides and keeps what another member does."""

import asyncio
import logging
import math
import time

import pytest
from google.protobuf.json_format import MessageToJson
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api

import quorepo
from quorepo.cluster.members.safeguards import FILE_NAME
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.internal.v1.core_pb2 import MemberSafeguards
from quorepo.rpc.edge.reads import member_settings
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import Unavailable

YEAR_S = 365 * 86_400


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("data"), storage={"history_retention_s": 1}) as api:
        yield api.under_test


def save(server, saved):
    write_durably(server.edge.config.node.data_dir / FILE_NAME, MessageToJson(saved).encode())


def member_has(server, **safeguards):
    save(server, MemberSafeguards(members={"n2": Safeguards(**safeguards)}))
    server.do(server.edge.base.member_settings.refresh())


def test_ref_is_hidden_as_long_as_any_cluster_members_config_hides_it(server, work, path):
    def push(ref):
        return work.git("push", server.url(path), f"HEAD:{ref}", check=False)

    work.commit("first")
    push("refs/internal/fix")
    assert "refs/internal/fix" in git("ls-remote", server.url(path)).stdout

    member_has(server, hidden_refs=["refs/internal"])
    assert "refs/internal/fix" not in git("ls-remote", server.url(path)).stdout
    assert "deny updating a hidden ref" in push("refs/internal/other").stderr

    member_has(server)
    assert "refs/internal/fix" in git("ls-remote", server.url(path)).stdout


def test_a_damaged_file_leaves_the_members_hidden_refs_in_force(server):
    settings = server.edge.base.member_settings
    member_has(server, hidden_refs=["refs/internal"])
    hidden = settings.hidden_prefixes

    write_durably(server.edge.config.node.data_dir / FILE_NAME, b"{")
    server.do(settings.refresh())
    assert settings.hidden_prefixes == hidden


def test_a_change_of_the_members_settings_is_logged_once_with_its_key(server, caplog):
    member_has(server)
    caplog.clear()
    with caplog.at_level(logging.INFO, member_settings.log.name):
        for _ in range(2):
            member_has(server, hidden_refs=["refs/internal"])

    logged = [one.fields for one in caplog.records if one.name == member_settings.log.name]
    assert logged == [{"changed": "git.hidden_refs"}]


def test_deleted_repository_gets_the_longest_retention_of_any_member(server, path):
    member_has(server, undelete_retention_s=YEAR_S)
    with quorepo.Client(server.edge.config.listen.grpc, token=TOKEN) as client:
        client.repositories.create(path)
        client.repositories.delete(path)
    (deletion,) = (c for c in server.core.commands if c.HasField("delete_repository"))
    assert deletion.delete_repository.retention_ms == 1000 * YEAR_S


def test_history_is_not_truncated_while_a_member_has_unlimited_retention(server):
    def cuts():
        server.core.commands.clear()
        server.do(job.step())
        return [one.cut_history for one in server.core.commands if one.HasField("cut_history")]

    member_has(server, history_retention_s=math.inf)
    (job,) = server.edge.maintenance.history_cuts.jobs()
    assert not cuts()

    member_has(server, history_retention_s=YEAR_S, prune_grace_s=2 * YEAR_S)
    cut = cuts()[0]
    assert cut.before_ms <= 1000 * (time.time() - YEAR_S)
    assert cut.kept_ms == 2000 * YEAR_S


def test_joined_node_serves_no_refs_until_it_learns_the_members_hidden_refs(
    server, work, path, monkeypatch
):
    member_has(server)
    work.commit("first")
    work.git("push", server.url(path), "HEAD:refs/internal/fix")
    save(server, MemberSafeguards(incomplete=True))
    server.edge.base.member_settings.are_known = False

    with monkeypatch.context() as patch:
        patch.setattr(member_settings, "_WAIT_S_MAX", 0)
        with pytest.raises(Unavailable, match="has not learnt yet"):
            server.do(server.edge.replica.reads.open(path, consistency="local"))

    async def read_while_it_learns():
        reading = asyncio.create_task(server.edge.replica.reads.open(path, consistency="local"))
        await asyncio.sleep(0)
        save(server, MemberSafeguards(members={"n2": Safeguards(hidden_refs=["refs/internal"])}))
        return await reading

    assert server.do(read_while_it_learns()).resolve(b"refs/internal/fix") is None
