"""Root is kept out of another user's node, but may run a node of its own on any volume."""

import os
import pwd

import pytest
from support.commands import run_quorepo

from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.node.enrol import enrol
from quorepo.storage.disk.ownership import refuse_root
from quorepo.storage.errors import ConfigError

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def test_root_is_refused_where_another_user_last_ran_the_node(tmp_path):
    (tmp_path / "boots.json").touch()
    os.chown(tmp_path / "boots.json", 43210, -1)
    with pytest.raises(ConfigError, match="sudo -u '#43210'"):
        refuse_root(tmp_path)


@pytest.mark.parametrize("owner", [43210, 65534])
def test_root_is_allowed_on_another_users_volume_if_it_is_new_or_root_last_ran_the_node(
    tmp_path, owner
):
    os.chown(tmp_path, owner, -1)
    refuse_root(tmp_path / "data")
    for name, uid in (("node.json", owner), ("boots.json", 0)):
        (tmp_path / name).touch()
        os.chown(tmp_path / name, uid, -1)
    refuse_root(tmp_path)


def test_init_in_a_service_accounts_folder_creates_files_owned_by_that_account(tmp_path):
    os.chown(tmp_path, uid := pwd.getpwnam("daemon").pw_uid, -1)
    run_quorepo("init", tmp_path / "n1", "--bootstrap", "--name=n1", "--advertise=127.0.0.1")
    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {uid}
    with pytest.raises(ConfigError, match="sudo -u daemon"):
        refuse_root(tmp_path / "n1/data")


@pytest.mark.parametrize("command", ["renew", "extend-ca"])
def test_certificate_commands_run_as_root_leave_all_files_owned_by_the_nodes_user(
    tmp_path, command
):
    run_quorepo("init", tmp_path, "--bootstrap", "--name=n1", "--advertise=127.0.0.1")
    enrol(load_config(config := tmp_path / "quorepo.toml"), config)
    for name in ("node.lock", "node.key"):
        (tmp_path / "tls" / name).unlink()
    for path in tmp_path.rglob("*"):
        os.chown(path, 43210, -1)
    run_quorepo("certificate", command, "--config", config)
    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {43210}
