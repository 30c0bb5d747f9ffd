"""Everything that users do to repositories, while all kinds of faults hit the nodes, or the network
between them: a short while of each run of `chaos` always, and an hour in all with --slow."""

import shutil
from pathlib import Path

import pytest
from chaos import all_features, bad_network, mixed_work, sick_nodes
from support.nodes.machines import can_make_machines

pytestmark = pytest.mark.system


def test_responses_and_restores_are_correct_under_random_faults(tmp_path: Path) -> None:
    mixed_work.work(tmp_path, seed=1, seconds=15, owners=2, backup=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 12))
def test_responses_and_restores_are_correct_during_two_minutes_of_random_faults(
    tmp_path: Path, seed: int
) -> None:
    mixed_work.work(
        tmp_path, seed, seconds=120, owners=3, backup=seed % 2 == 1, libraries=seed % 2 == 0
    )


@pytest.mark.skipif(not can_make_machines(), reason="needs root and namespaces")
@pytest.mark.timeout(2400)
@pytest.mark.parametrize(
    ("seed", "seconds", "owners"), [(1, 40, 2), pytest.param(2, 1320, 3, marks=pytest.mark.slow)]
)
def test_workload_that_uses_all_features_concurrently_loses_no_data(
    tmp_path, seed, seconds, owners
):
    all_features.work(tmp_path, seed, seconds, owners)


@pytest.mark.skipif(not can_make_machines(), reason="needs root and namespaces")
@pytest.mark.parametrize(
    ("seed", "seconds"),
    [(1, 15), *(pytest.param(n, 120, marks=pytest.mark.slow) for n in (2, 3, 4))],
)
def test_responses_are_correct_under_network_faults(
    tmp_path: Path, seed: int, seconds: int
) -> None:
    bad_network.work(tmp_path, seed, seconds, owners=1)


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.parametrize(
    ("seed", "seconds"), [(1, 20), pytest.param(2, 540, marks=pytest.mark.slow)]
)
def test_slow_disks_and_hung_processes_change_no_answer(tmp_path, seed, seconds):
    sick_nodes.work(tmp_path, seed, seconds, owners=2, burst=seconds > 20)  # a burst takes 90 s
