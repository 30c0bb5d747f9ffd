"""GroupLog keeps entries, term and vote on disk, and protects committed entries."""

import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorepo.cluster.raft.group_log import FOUNDING_ENTRY, GroupLog
from quorepo.cluster.raft.journal import Journal, index_of, term_of
from quorepo.cluster.raft.votes import VoteFile
from quorepo.storage.errors import FatalError

FAST_DIRECTORY = "/dev/shm" if Path("/dev/shm").is_dir() else None


@pytest.fixture
def journal(tmp_path: Path) -> Any:
    with Journal.open(tmp_path / "journal") as journal:
        yield journal


@pytest.fixture
def log(journal: Journal, tmp_path: Path) -> GroupLog:
    return GroupLog(journal, 1, VoteFile(tmp_path / "vote"))


def fill(log: GroupLog, last: int, data: bytes = b"data") -> None:
    for index in range(log.last_index + 1, last + 1):
        log.append(data, index, 0)


operations = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.binary(max_size=30), st.integers(0, 1)),
        st.tuples(st.just("truncate_from"), st.integers(1, 12)),
        st.tuples(st.just("drop_prefix"), st.integers(1, 12)),
        st.tuples(st.just("restart_at"), st.integers(1, 50)),
        st.tuples(st.just("reopen")),
    ),
    max_size=40,
)


@settings(max_examples=150, deadline=None)
@given(operations=operations)
def test_log_matches_a_list_model_under_random_operations(
    operations: list[tuple[Any, ...]],
) -> None:
    with tempfile.TemporaryDirectory(dir=FAST_DIRECTORY) as name:
        journal = Journal.open(Path(name), segment_bytes_max=600, cache_bytes_max=300)
        votes = VoteFile(Path(name) / "vote")
        votes.store(100, None)
        log, model = GroupLog(journal, 1, votes), [FOUNDING_ENTRY]
        for operation, *arguments in operations:
            _, last_index, last_term = model[-1]
            if operation == "append":
                data, term_step = arguments
                model.append((data, last_index + 1, last_term + term_step))
                log.append(*model[-1])
            elif operation == "truncate_from" and arguments[0] < len(model):
                log.truncate_from(model[arguments[0]][1], commit_index=0)
                del model[arguments[0] :]
            elif operation == "drop_prefix" and arguments[0] < len(model):
                log.drop_prefix(model[arguments[0]][1], commit_index=last_index)
                del model[: arguments[0]]
            elif operation == "restart_at":
                index = model[0][1] + arguments[0]
                log.restart_at(index, last_term, commit_index=0)
                model = [(b"\x01" + bytes(8), index, last_term)]
            elif operation == "reopen":
                journal.close()
                journal = Journal.open(Path(name), segment_bytes_max=600, cache_bytes_max=300)
                log = GroupLog(journal, 1, VoteFile(Path(name) / "vote"))
            assert (log.last_index, log.last_term) == (index_of(model[-1]), term_of(model[-1]))
            assert log.read(log.first_index, log.last_index + 1, 1 << 20) == model
        journal.close()


def test_empty_log_starts_with_the_initial_entry_of_pysyncobj(log: GroupLog) -> None:
    assert log.read(1, 10, 1000) == [(b"\x01", 1, 0)]
    assert log.durable_index == 1


def test_reopening_a_new_log_does_not_add_its_initial_entry_again(tmp_path: Path) -> None:
    for _ in range(2):
        with Journal.open(tmp_path / "journal") as journal:
            log = GroupLog(journal, 1, VoteFile(tmp_path / "vote"))
            assert (log.first_index, log.last_index) == (1, 1)


def test_read_respects_the_index_range_and_the_byte_limit(log: GroupLog) -> None:
    fill(log, 20, bytes(10))
    assert [index_of(e) for e in log.read(5, 105, 35)] == [5, 6, 7]
    assert [index_of(e) for e in log.read(5, 7, 1000)] == [5, 6]
    assert [index_of(e) for e in log.read(5, 14, 0)] == [5]
    assert log.read(21, 30, 1000) == []
    assert log.read(5, 5, 1000) == []
    log.drop_prefix(10, commit_index=20)
    assert log.first_index == 10
    with pytest.raises(LookupError):
        log.read(9, 10, 1000)


def test_terms_of_entries_are_available_without_reading_the_entries(log: GroupLog) -> None:
    log.setCurrentTerm(3, None)
    log.append(b"x", 2, 3)
    terms = [log.term_at(index) if log.has(index) else None for index in (0, 1, 2, 3)]
    assert terms == [None, 0, 3, None]
    assert log.last_term == 3
    with pytest.raises(FatalError, match="entry 3 of group 1 is not in the log"):
        log.term_at(3)


def test_truncation_compaction_and_restart_never_cross_the_commit_index(log: GroupLog) -> None:
    fill(log, 10)
    with pytest.raises(FatalError, match="remove entry 5"):
        log.truncate_from(5, commit_index=5)
    with pytest.raises(FatalError, match="compact its log before entry 6"):
        log.drop_prefix(6, commit_index=5)
    with pytest.raises(FatalError, match="restart its log at entry 5"):
        log.restart_at(5, 0, commit_index=5)
    assert (log.first_index, log.last_index) == (1, 10)


def test_term_and_vote_are_durable(tmp_path: Path) -> None:
    with Journal.open(tmp_path / "journal") as journal:
        log = GroupLog(journal, 1, VoteFile(tmp_path / "vote"))
        assert (log.getCurrentTerm(), log.getVotedForNodeId()) == (0, None)
        log.setCurrentTerm(7, "replica-b")
    with Journal.open(tmp_path / "journal") as journal:
        log = GroupLog(journal, 1, VoteFile(tmp_path / "vote"))
        assert (log.getCurrentTerm(), log.getVotedForNodeId()) == (7, "replica-b")


@pytest.mark.parametrize("term", [0, 4])
def test_a_missing_or_older_vote_file_is_refused(tmp_path: Path, term: int) -> None:
    with Journal.open(tmp_path / "journal") as journal:
        log = GroupLog(journal, 1, VoteFile(tmp_path / "vote"))
        log.setCurrentTerm(5, "replica-a")
        log.append(b"x", 2, 5)
    (tmp_path / "vote").unlink()
    if term:
        VoteFile(tmp_path / "vote").store(term, None)
    with Journal.open(tmp_path / "journal") as journal:
        with pytest.raises(FatalError, match="could vote twice") as error:
            GroupLog(journal, 1, VoteFile(tmp_path / "vote"))
        assert error.value.exit_code == FatalError.EXIT_IO_ERROR
