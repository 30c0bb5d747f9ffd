"""An edge with a damaged state admits nobody by mistake, and still reports its status."""

import contextlib
import hashlib
import sqlite3
import urllib.request
from pathlib import Path

import pytest
from support import edge as edge_support
from support.access import add_user
from support.edge import TOKEN
from support.grpc_api import serving_api

import quorepo
from quorepo.cluster.state.generations import out_of_service_file, state_path
from quorepo.cluster.state.sums.connection import SUSPECT_FILE
from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState
from quorepo.v1 import cluster_pb2, repository_pb2, user_pb2

MONITOR = "the-token-of-a-reader-in-the-users-file"


@contextlib.contextmanager
def serving(data_dir):
    with serving_api(data_dir) as api:
        endpoint = str(api.under_test.edge.config.listen.grpc)
        with quorepo.Client(endpoint, token=TOKEN) as client:
            yield api, client


def flip(data_dir, group, table, text):
    """Flips a bit in the last byte of a text on a table's only page."""
    path = state_path(GroupLayout(data_dir, group), 1)
    with contextlib.closing(sqlite3.connect(path)) as state:
        query = "SELECT rootpage FROM sqlite_schema WHERE name = ?"
        start = (state.execute(query, (table,)).fetchone()[0] - 1) * 4096
    content = bytearray(path.read_bytes())
    content[content.index(text, start, start + 4096) + len(text) - 1] ^= 1
    path.write_bytes(content)


def test_a_flipped_bit_lifts_no_rule_and_enables_no_user(tmp_path, work):
    data = tmp_path / "data"
    with serving(data) as (api, client):
        client.repositories.create("app")
        client.rules.set("app", "refs/heads/main", no_force=True)
        user = add_user(api, "write")
        client.users.disable(user.user)
    # In a row's header, 9 means the value 1 and 8 means 0. The name's type comes before it.
    flip(data, 0, "users", bytes([13 + 2 * len(user.user), 9]))
    flip(data, 0, "policies", b"refs/heads/main")

    work.commit("one", {"a.txt": "1"})
    with serving(data) as (api, _):
        request = repository_pb2.GetRepositoryRequest(path="app")
        assert "table users" in str(
            api.refused(api.repositories.GetRepository, request, user.token)
        )
        pushed = work.git("push", api.under_test.url("app"), "main", check=False)
        assert pushed.returncode
        assert "table policies" in pushed.stderr
    assert (GroupLayout(data, 0).state_dir / SUSPECT_FILE).exists()


def take_out_of_service(layout):
    Path(out_of_service_file(layout)).touch()


def replace_by(content):
    def damage(layout):
        # The fake core keeps its own file open.
        if content is not None:
            state_path(layout, 2).write_bytes(content)
        Path(layout.state_name).write_text("state.2.sqlite3\n")

    return damage


@pytest.mark.parametrize(
    "damage",
    [take_out_of_service, replace_by(bytes(8192)), replace_by(b""), replace_by(None)],
    ids=["out of service", "zeroed", "empty", "missing"],
)
def test_edge_with_damaged_state_starts_and_serves_its_status(tmp_path, monkeypatch, damage):
    def core_with_damage(data_dir, make=edge_support.FakeCore):
        core = make(data_dir)
        for group in (0, 1):
            damage(GroupLayout(data_dir, group))
        return core

    monitor = {"monitor": TokenDigest(hashlib.sha256(MONITOR.encode()).digest(), "read")}
    monkeypatch.setattr(edge_support, "FakeCore", core_with_damage)
    monkeypatch.setattr(edge_support, "FileUsers", lambda users, _: FileUsers(users | monitor))

    with serving(tmp_path / "data") as (api, _):
        server = api.under_test
        for url in (f"http://{server.address}/healthz", server.metrics_url):
            with urllib.request.urlopen(url) as response:
                assert response.status == 200
        for token in (TOKEN, MONITOR):
            assert api.call(api.cluster.GetStatus, cluster_pb2.GetStatusRequest(), token).nodes
            request = repository_pb2.GetRepositoryRequest(path="app")
            assert "damaged" in str(api.refused(api.repositories.GetRepository, request, token))

        assert server.edge.replica.directory.is_in_use  # or no rule would be looked up
        for job in server.edge.vital_jobs():
            with contextlib.suppress(DamagedState):  # the runner waits after it
                server.do(job.step())


def test_state_damage_after_a_write_is_reported_as_an_unknown_outcome(tmp_path, monkeypatch):
    with serving(tmp_path / "data") as (api, _):
        admin = add_user(api, "admin")
        core = api.under_test.core

        async def propose(*arguments, applying=core.propose):
            result = await applying(*arguments)
            take_out_of_service(GroupLayout(tmp_path / "data", 0))
            return result

        monkeypatch.setattr(core, "propose", propose)
        request = user_pb2.AddUserRequest(user="ann")
        refused = api.refused(api.users.AddUser, request, admin.token)
        assert "may have been applied" in refused.text
