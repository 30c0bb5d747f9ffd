"""A node whose SQLite state is damaged gives no wrong answer, and repairs itself.

tests/unit/cluster/state damages every table and index; these tests take each way to a repair.
"""

import contextlib
import json
import os
import random
import re
import shutil
import sqlite3

import pytest
from support.demo import Demo
from support.git import git, refs_of
from support.nodes.damaged_states import (
    DIRECTORY,
    STORAGE,
    edit,
    layout_of,
    planted,
    problems,
    state_of,
    stop,
    wait_for_problem,
    wait_for_repair,
    wait_until_equal,
    wait_until_ready,
)
from support.nodes.replicas import repository_id_of
from support.state.damage import flip_bit, lose_write, page_of, pages_by_name, zero_page
from support.waiting import eventually

from quorepo.cluster.repair.record import kept_folder, read_record
from quorepo.cluster.state.generations import read_origin

pytestmark = [pytest.mark.system, pytest.mark.damages_state]

MAIN = "refs/heads/main"
# Apply does not store any branch `wrong`. The sums follow, so only a comparison tells.
WRONG_APPLY = """
from quorepo.cluster.state.machine import transactions
write_refs = transactions._write_refs
transactions._write_refs = lambda context, repository_id, counter, changes: write_refs(
    context, repository_id, counter, [one for one in changes if one.name != b"refs/heads/wrong"]
)
"""
# The sums miss the old row of any branch `alarm`, although the rows are right.
WRONG_SUMS = """
from quorepo.cluster.state.sums.writer import SumsWriter
row_counter = SumsWriter._row_counter
def forgetful(self, table):
    count = row_counter(self, table)
    return lambda sign, *row: None if sign < 0 and b"refs/heads/alarm" in row else count(sign, *row)
SumsWriter._row_counter = forgetful
"""


@pytest.fixture
def demo(reused_cluster, work, path):
    """Three nodes that all have `path`, and remember no repair."""
    demo = reused_cluster
    for name in demo.nodes:
        if any(read_record(layout_of(demo, name, group)).repair for group in (0, 1)):
            stop(demo, name)
            demo.restart(name)
    demo.wait_until_whole()
    push(demo, work, path)
    states = [state_of(demo, name, group) for name in demo.nodes for group in (0, 1)]
    eventually(lambda: not any(map(read_origin, states)), what="all states are witnesses")
    return demo


def push(demo, work, path, through="n1", branch="main"):
    """Pushes a new commit, and waits until the running nodes have it."""
    commit = work.commit(os.urandom(4).hex())
    work.git("push", "--quiet", demo.url(through, path), f"main:{branch}")
    for name, node in demo.nodes.items():
        if node.alive() and branch == "main":
            assert refs_of(demo.url(name, path))[MAIN] == commit
    return commit


def lead(demo, name):
    eventually(lambda: demo.cli("cluster", "transfer-leader", "--to", name, node=name))


def break_ref(demo, name, path):
    statement = "UPDATE refs SET oid = zeroblob(20) WHERE repository_id = ?"
    edit(state_of(demo, name), statement, repository_id_of(demo, path))


def empty_wal(state):
    """Moves all rows of a running node into its state file."""
    eventually(lambda: edit(state, "PRAGMA wal_checkpoint(TRUNCATE)") == [(0, 0, 0)])


def wait_for_refusal(url):
    eventually(lambda: "state is damaged" in git("ls-remote", url, check=False).stderr)


def test_lost_disk_write_serves_no_stale_ref_and_is_repaired(demo, work, path):
    old = work.head()
    state = state_of(demo, "n3")
    empty_wal(state)
    earlier = state.read_bytes()
    new = push(demo, work, path)
    stop(demo, "n3")
    identity = (demo.nodes["n3"].data_dir / "node.json").read_bytes()
    for number in pages_by_name(state)["refs"]:
        lose_write(state, number, earlier)

    demo.restart("n3")
    listed = eventually(lambda: refs_of(demo.url("n3", path)), what="n3 lists the refs")

    assert listed[MAIN] == new
    assert wait_for_repair(demo, "n3").differing_refs == 1
    assert f"damaged_value={old}" in (demo.directory.parent / "n3.restart.log").read_text()
    assert (demo.nodes["n3"].data_dir / "node.json").read_bytes() == identity
    assert [one["kind"] for one in problems(demo, "n1")] == ["state_repaired"]
    assert 'quorepo_state_repaired_timestamp_seconds{group="1"} 1.' in demo.metrics("n3")
    push(demo, work, path, through="n3")
    assert demo.cli("cluster", "verify").returncode == 0

    kept = kept_folder(layout_of(demo, "n3"))
    assert (bytes.fromhex(old),) in edit(kept / "state.sqlite3", "SELECT oid FROM refs")
    assert kept.stat().st_mode & 0o077 == 0
    demo.cli("repo", "delete", path, "--yes")
    demo.cli("repo", "purge", path, "--yes")
    eventually(lambda: not kept.exists(), what="a purge removes the damaged state")


def test_leader_with_a_corrupted_users_table_still_refuses_a_disabled_user(demo, path, tmp_path):
    demo.cli("user", "add", "leaver", "--save-token", str(tmp_path / "token"))
    demo.cli("access", "grant", "leaver", "write", path)
    demo.cli("user", "disable", "leaver")
    url = demo.url("n2", path).replace(demo.token, (tmp_path / "token").read_text().strip())
    lead(demo, "n2")
    demo.kill("n3")
    edge = demo.child_pid("n2", "edge")

    edit(state_of(demo, "n2", DIRECTORY), "UPDATE users SET disabled = 0")

    assert git("ls-remote", url, check=False).returncode != 0
    assert "users" in wait_for_repair(demo, "n2", DIRECTORY).finding
    assert "Authentication failed" in git("ls-remote", url, check=False).stderr
    assert demo.child_pid("n2", "edge") != edge  # so its caches are gone


@pytest.mark.expects_traceback("leaves a gap|lost entries")  # a restart applies them again
def test_rolled_back_state_database_admits_no_disabled_user(demo, path, tmp_path):
    demo.cli("user", "add", "returner", "--save-token", str(tmp_path / "token"))
    demo.cli("access", "grant", "returner", "write", path)
    url = demo.url("n3", path).replace(demo.token, (tmp_path / "token").read_text().strip())
    assert MAIN in refs_of(url)

    with (
        contextlib.closing(sqlite3.connect(state_of(demo, "n3", DIRECTORY), timeout=60)) as state,
        contextlib.closing(sqlite3.connect(":memory:")) as earlier,
    ):
        state.backup(earlier)
        demo.cli("user", "disable", "returner")
        assert MAIN in refs_of(demo.url("n3", path))  # so n3 has applied that
        earlier.backup(state)

    assert git("ls-remote", url, check=False).returncode != 0
    eventually(lambda: "Authentication failed" in git("ls-remote", url, check=False).stderr)
    wait_until_equal(demo)


@pytest.mark.slow
def test_if_all_voters_are_damaged_they_copy_the_state_of_the_one_the_operator_accepts(
    demo, work, path
):
    for name in demo.nodes:
        stop(demo, name)
        edit(state_of(demo, name), "UPDATE transactions SET actor = ?", name)
    for name in demo.nodes:
        demo.restart(name)

    def named_node():
        demo.cli("cluster", "verify", check=False)
        steps = " ".join(one["next_step"] for one in problems(demo, "n1"))
        names = re.findall(r"stop (\w+) and run there", steps)
        return len(names) == 3 and names[0]

    name = eventually(named_node, what="health names a node to accept")
    demo.kill(name)
    config = demo.nodes[name].argv[-1]
    demo.cli("node", "clear-disk-error", "--config", config, "--accept-state", "--yes")
    demo.restart(name)

    for other in demo.nodes.keys() - {name}:
        wait_for_repair(demo, other)
    push(demo, work, path)
    wait_until_equal(demo)


@pytest.mark.slow
def test_diverged_node_is_repaired_after_the_operator_moves_its_state_database_away(
    demo, work, path, tmp_path
):
    stop(demo, "n3")
    demo.restart("n3", **planted(tmp_path / "bug", WRONG_APPLY))
    wait_until_ready(demo, "n3")
    stop(demo, "n2")
    commit = push(demo, work, path, branch="wrong")
    wait_for_problem(demo, "n1", "state_differs")

    demo.kill("n3")
    for file in layout_of(demo, "n3").state_dir.glob("state.*"):
        file.rename(tmp_path / file.name)
    demo.restart("n3")

    wait_for_repair(demo, "n3")
    assert refs_of(demo.url("n3", path))["refs/heads/wrong"] == commit


def test_two_nodes_whose_states_do_not_open_repair_each_other(demo, work, path):
    stop(demo, "n3")
    only_on_two = push(demo, work, path)
    stop(demo, "n1")
    stop(demo, "n2")
    zero_page(state_of(demo, "n1", STORAGE), 1)
    edit(state_of(demo, "n2", DIRECTORY), "UPDATE position SET configuration = x''")

    demo.restart("n1")
    assert "no node with a sound state" in wait_for_problem(demo, "n1", "state_damaged")["what"]
    demo.restart("n2")

    wait_for_repair(demo, "n1", STORAGE)
    wait_for_repair(demo, "n2", DIRECTORY)
    assert refs_of(demo.url("n1", path))[MAIN] == only_on_two
    push(demo, work, path)


def test_damaged_replica_with_the_only_complete_log_is_repaired_and_loses_no_push(demo, work, path):
    stop(demo, "n2")
    acknowledged = push(demo, work, path)
    stop(demo, "n3")
    break_ref(demo, "n1", path)
    demo.cli("cluster", "verify", check=False)
    wait_for_problem(demo, "n1", "state_damaged")

    demo.restart("n2")

    wait_for_repair(demo, "n1")
    assert [refs_of(demo.url(name, path))[MAIN] for name in ("n1", "n2")] == [acknowledged] * 2


def test_wiped_node_does_not_copy_the_leaders_corrupt_state_when_it_rejoins(demo, work, path):
    for number in range(20):  # a short log would be replayed instead
        work.git("push", "--quiet", demo.url("n1", path), f"main:b{number}")
    lead(demo, "n3")
    stop(demo, "n2")
    shutil.rmtree(demo.nodes["n2"].data_dir)
    edit(state_of(demo, "n3"), "UPDATE transactions SET actor = 'nobody'")

    demo.restart("n2")

    wait_for_repair(demo, "n3")
    demo.wait_until_whole()
    wait_until_equal(demo)
    assert not edit(state_of(demo, "n2"), "SELECT 1 FROM transactions WHERE actor = 'nobody'")
    assert [name for name in demo.nodes if read_record(layout_of(demo, name)).repair] == ["n3"]


def test_diverged_replica_is_repaired_only_once_a_majority_disagrees_with_its_state(
    demo, work, path, tmp_path
):
    stop(demo, "n3")
    demo.restart("n3", **planted(tmp_path / "bug", WRONG_APPLY))
    wait_until_ready(demo, "n3")
    stop(demo, "n2")

    commit = push(demo, work, path, branch="wrong")

    wait_for_problem(demo, "n1", "state_differs")
    assert demo.cli("cluster", "verify", check=False).returncode == 6
    assert not any(read_record(layout_of(demo, name)).damage for name in ("n1", "n3"))
    demo.restart("n2")
    assert wait_for_repair(demo, "n3").outvoted_by == ["n1", "n2"]
    assert refs_of(demo.url("n3", path))["refs/heads/wrong"] == commit


def test_false_checksum_mismatch_on_all_nodes_discards_no_database_and_pushes_resume(
    demo, work, path, tmp_path
):
    bug = planted(tmp_path / "bug", WRONG_SUMS)
    for name in demo.nodes:
        stop(demo, name)
    states = [state_of(demo, name) for name in demo.nodes]
    for name in ("n1", "n2"):
        demo.restart(name, **bug)
    wait_until_ready(demo, "n1")

    def push_until(condition):
        def attempt():
            is_met = condition()
            push(demo, work, path, branch="alarm")
            return is_met

        eventually(attempt, what="pushes succeed again")

    def trust():
        query = "SELECT trust FROM local_sums_head"
        return [edit(state, query) for state in states[:2]]

    push_until(lambda: trust() == [[(2,)]] * 2)  # suspended, because a voter is down
    demo.restart("n3", **bug)
    push_until(lambda: [one["kind"] for one in problems(demo, "n1")] == ["state_unchecked"] * 3)

    push(demo, work, path)
    wait_until_equal(demo)
    assert [state_of(demo, name) for name in demo.nodes] == states


@pytest.mark.expects_traceback("second time in a week")
def test_recurring_damage_stops_the_node_until_the_operator_clears_it(demo, path):
    node = demo.nodes["n3"]
    stop(demo, "n3")
    state_of(demo, "n3").unlink()
    demo.restart("n3")
    wait_for_repair(demo, "n3")

    break_ref(demo, "n3", path)
    found = demo.cli("cluster", "verify", "-o", "json", check=False)

    assert found.returncode == 6
    assert [one["node"] for one in json.loads(found.stdout)["nodes"] if one["faults"]] == ["n3"]
    assert demo.process_of("n3").wait(timeout=240) == 74
    assert "disk or memory" in (node.data_dir / "disk-error").read_text()
    demo.cli("node", "clear-disk-error", "--config", node.argv[-1], "--yes")
    demo.restart("n3")
    assert "refs" in wait_for_repair(demo, "n3").finding


@pytest.mark.parametrize(
    "point",
    [
        "state.install.before_current",
        *(
            pytest.param(point, marks=pytest.mark.slow)
            for point in (
                "repair.stage.before_record",
                "repair.switch.before_keep",
                "snapshot.switch.before_install",
                "repair.switch.before_done",
                "journal.restart.before_sync",
            )
        ),
    ],
)
def test_a_crash_during_a_repair_loses_nothing(demo, work, path, point):
    stop(demo, "n3")
    work.commit("missed", {"large": random.Random(1).randbytes(500_000)})
    commit = push(demo, work, path)
    lead(demo, "n1" if demo.leader(STORAGE) == "n2" else "n2")  # a term that n3 does not know
    zero_page(state_of(demo, "n3"), 1)

    demo.restart("n3", QUOREPO_FAILPOINTS=f"{point}=kill")
    log = demo.directory.parent / "n3.restart.log"
    eventually(lambda: 'child=core ended="killed by SIGKILL"' in log.read_text())
    demo.kill("n3")
    demo.restart("n3")

    wait_for_repair(demo, "n3")
    git("clone", "--quiet", demo.url("n3", path), str(work.path.parent / "clone"))
    assert refs_of(demo.url("n3", path))[MAIN] == commit
    wait_until_equal(demo)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("fault", ["zeroed page", "flipped bit", "cut file"])
@pytest.mark.parametrize("group", [DIRECTORY, STORAGE])
def test_state_corrupted_under_a_running_node_is_repaired(demo, work, path, role, fault, group):
    rng = random.Random(f"{role} {fault} {group}")
    lead(demo, "n3" if role == "leader" else "n1")
    state = state_of(demo, "n3", group)
    key = repository_id_of(demo, path).encode()
    empty_wal(state)
    content = state.read_bytes()
    used = [number for numbers in pages_by_name(state).values() for number in numbers]
    number = rng.choice([one for one in used if page_of(content, one).count(key) == 1])

    if fault == "zeroed page":
        zero_page(state, number)
    elif fault == "flipped bit":
        flip_bit(state, content.index(key, (number - 1) * 4096) + rng.randrange(len(key)))
    else:
        os.truncate(state, len(content) // 2)
    demo.cli("cluster", "verify", check=False)

    wait_for_repair(demo, "n3", group)
    push(demo, work, path, through="n3")
    wait_until_equal(demo)


def test_single_node_with_a_corrupt_ref_serves_other_repositories_until_it_is_repaired(
    tmp_path, work
):
    with Demo(tmp_path / "demo", nodes=1) as demo:
        work.commit("first")
        branches = [f"main:refs/heads/{letter}{n}" for letter in "az" for n in range(1000)]
        for path in ("damaged", "sound"):
            work.git("push", "--quiet", demo.url("n1", path), "main", *branches)
        assert MAIN in refs_of(demo.url("n1", "damaged"))  # so many refs are saved in a ref table
        stop(demo, "n1")
        statement = "DELETE FROM refs WHERE repository_id = ? AND name = ?"
        edit(state_of(demo, "n1"), statement, repository_id_of(demo, "damaged"), MAIN.encode())
        demo.restart("n1")
        wait_until_ready(demo, "n1")

        assert demo.cli("cluster", "verify", check=False).returncode == 6
        problem = wait_for_problem(demo, "n1", "state_damaged", "no node with a sound state")
        assert "keep the data directory" in problem["next_step"]
        assert demo.cli("repo", "fork", "damaged", "fork", check=False).returncode != 0
        push(demo, work, "sound")

        accept = "node", "clear-disk-error", "--config", demo.nodes["n1"].argv[-1], "--accept-state"
        assert "stop the node" in demo.cli(*accept, "--yes", check=False).stderr
        demo.kill("n1")
        demo.cli(*accept, "--yes")
        demo.restart("n1")
        wait_until_ready(demo, "n1")
        assert MAIN in refs_of(demo.url("n1", "damaged"))  # from its history
        push(demo, work, "damaged")
        assert demo.cli("cluster", "verify").returncode == 0


def test_single_node_reports_a_corrupt_pack_index_and_starts_despite_a_corrupt_branch_rule(
    tmp_path, work
):
    with Demo(tmp_path / "demo", nodes=1) as demo:
        push(demo, work, "app")
        demo.cli("access", "rule", "set", "app", "main", "--no-force")
        index = next(layout_of(demo, "n1", STORAGE).state_dir.glob("repositories/**/*.idx"))
        index.write_bytes(index.read_bytes()[:-1])

        assert demo.cli("cluster", "verify", check=False).returncode == 6
        wait_for_problem(demo, "n1", "packs_damaged", "no good copy for 1 of its packs")

        stop(demo, "n1")
        edit(state_of(demo, "n1", DIRECTORY), "UPDATE policies SET name = name || 'x'")
        demo.restart("n1")
        wait_until_ready(demo, "n1")
        demo.cli("user", "list")
