"""A front leaves a mirrored folder to the edge, which alone can ask its source."""

import pytest
from support import fronts
from support.access import add_user
from support.git import git
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import PATIENCE_S

from quorepo.rpc.edge.fronts.remote_parts import NoUpstream
from quorepo.types import MirrorFolder


@pytest.fixture(scope="module", autouse=True)
def _one_front():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(fronts.VARIABLE, "1")
        yield


@pytest.mark.parametrize("way", ["http", pytest.param("ssh", marks=needs_openssh)])
def test_front_process_never_lists_stale_refs_of_a_mirrored_folder(
    api, old, team, tmp_path, monkeypatch, way
):
    node = api.under_test
    assert node.edge.fronts.count
    folder = MirrorFolder(wait_s=PATIENCE_S)
    old.client.mirrors.add(f"{team}/", old.served.url(""), "pull", folder=folder)
    path = f"{team}/{old.bare.stem}"
    url = node.url(path)
    environment = {}
    if way == "ssh":
        old.client.users.add_key(add_user(api, "read").user, make_key(tmp_path / "key"))
        url = f"ssh://git@{node.edge.config.listen.ssh}/{path}"
        environment = with_key(tmp_path / "key")
    for _ in range(2):  # the first read creates the repository
        commit = old.work.commit("more")
        old.push("main")
        assert commit in git("ls-remote", url, environment=environment).stdout
    monkeypatch.setattr(NoUpstream, "is_plain", lambda *_: True)  # as just before a rename
    assert git("ls-remote", url, environment=environment, check=False).returncode
