"""One node opens what each release between the oldest and the newest stored.

In test_stored_data.py, that file's cluster would keep running during these tests.
"""

import pytest
from support.git import clone, refs_of

from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide
from released.stored import GONE, asked_again, check_access, check_lfs, store_all, stores_of

pytestmark = pytest.mark.system


@pytest.mark.parametrize("between", RELEASES[1:-1], ids=lambda release: release.version)
def test_one_node_opens_what_each_other_release_stored(between, pytestconfig, tmp_path) -> None:
    program = provide(between, pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, *stores_of(between, tmp_path), nodes=1) as demo:
        stored = store_all(demo, between, tmp_path)
        demo.kill("n1")
        demo.start_node("n1", OURS)
        demo.wait_ready("n1")
        for number, (path, refs) in enumerate(stored.refs.items()):
            assert refs_of(demo.url("n1", path)) == refs
            clone(demo.url("n1", path), tmp_path / str(number), "--mirror")
        check_access(demo, stored)
        if between.level >= 8:
            check_lfs(demo, stored)
        with demo.client("n1") as client:
            assert asked_again(client) == stored.answers
            assert client.repositories.undelete(stored.gone_id) == GONE
        assert refs_of(demo.url("n1", GONE)) == stored.gone_refs
        for command in ("cluster verify", "backup now", "backup verify --all"):
            demo.cli(*command.split())
