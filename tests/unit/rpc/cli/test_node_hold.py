"""`quorepo node hold` lets a node start only when the file is not there."""

import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.kubernetes_api import in_a_pod

from quorepo.rpc.cli.node import hold as hold_module

CLAIM = "/api/v1/namespaces/git/persistentvolumeclaims/data-n1"
OPTIONS = "argocd.argoproj.io/sync-options"


def hold(file: Path) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "quorepo", "node", "hold", str(file)]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)


@pytest.mark.parametrize("is_released", [True, False])
def test_node_hold_exits_0_when_the_hold_file_is_removed_and_130_on_sigterm(
    tmp_path: Path, is_released: bool
) -> None:
    (file := tmp_path / "n1").touch()
    with hold(file) as held:
        try:
            assert held.stderr
            assert "this node is held" in held.stderr.readline()
            if is_released:
                file.unlink()
            else:
                held.terminate()
            assert held.wait(30) == (0 if is_released else 130)
        finally:
            held.kill()


def test_node_hold_exits_1_if_it_cannot_tell_whether_the_hold_file_exists(tmp_path: Path) -> None:
    (file := tmp_path / "n1").symlink_to(file)
    with hold(file) as held:
        assert "cannot tell whether this node is held" in held.communicate(timeout=30)[1]
    assert held.returncode == 1


@pytest.fixture
def api(tmp_path, monkeypatch):
    monkeypatch.setenv("QUOREPO_KEEP_CLAIM", "data-n1")
    monkeypatch.setattr(hold_module.signal, "signal", lambda *_: None)
    with in_a_pod(tmp_path / "account", monkeypatch) as api:
        yield api


def test_pod_protects_its_volume_claim_from_argo_cd_and_keeps_concurrent_edits(api, tmp_path):
    def change_once():
        api.before_update = lambda: None
        api.put(CLAIM, metadata={"annotations": {OPTIONS: "Replace=false, Prune=false"}})

    api.put(CLAIM)
    api.before_update = change_once
    assert CliRunner().invoke(hold_module.hold, [str(tmp_path / "n1")]).exit_code == 0
    annotations = api.objects[CLAIM]["metadata"]["annotations"]
    assert annotations == {OPTIONS: "Replace=false,Prune=false,Delete=false"}


def test_node_hold_only_warns_if_kubernetes_refuses_to_protect_the_volume_claim(api, tmp_path):
    api.token = "another"
    done = CliRunner().invoke(hold_module.hold, [str(tmp_path / "n1")])
    assert done.exit_code == 0
    assert "Argo CD may delete the claim data-n1" in done.output
