"""One node opens what each release before the newest stored.

In test_stored_data.py, that file's cluster would keep running during these tests.
"""

import pytest
from support.git import clone, refs_of

from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide
from released.stored import GONE, asked_again, check_access, check_lfs, store_all, stores_of

pytestmark = pytest.mark.system

# The level decides what apply stores, so a new level counts as a new format. test_stored_data.py
# opens the newest release's.
LAST_OF_A_FORMAT = list({(one.state_format, one.level): one for one in RELEASES}.values())[:-1]
OTHERS = [one for one in RELEASES[:-1] if one not in LAST_OF_A_FORMAT]


@pytest.mark.parametrize("release", LAST_OF_A_FORMAT, ids=lambda release: release.version)
def test_one_node_opens_each_released_format(release, pytestconfig, tmp_path) -> None:
    store_and_open(release, pytestconfig, tmp_path)


@pytest.mark.parametrize("release", OTHERS, ids=lambda release: release.version)
def test_one_node_opens_what_each_other_release_stored(release, pytestconfig, tmp_path) -> None:
    store_and_open(release, pytestconfig, tmp_path)


def store_and_open(release, pytestconfig, tmp_path) -> None:
    program = provide(release, pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, *stores_of(release, tmp_path), nodes=1) as demo:
        stored = store_all(demo, release, tmp_path)
        demo.kill("n1")
        demo.start_node("n1", OURS)
        demo.wait_ready("n1")
        for number, (path, refs) in enumerate(stored.refs.items()):
            assert refs_of(demo.url("n1", path)) == refs
            clone(demo.url("n1", path), tmp_path / str(number), "--mirror")
        if release.level >= 6:
            check_access(demo, stored)
        if release.level >= 8:
            check_lfs(demo, stored)
        with demo.client("n1") as client:
            assert asked_again(client) == stored.answers
            assert client.repositories.undelete(stored.gone_id) == GONE
        assert refs_of(demo.url("n1", GONE)) == stored.gone_refs
        demo.cli("cluster", "verify")
        if release.level >= 6:
            demo.cli("backup", "now")
            demo.cli("backup", "verify", "--all")
