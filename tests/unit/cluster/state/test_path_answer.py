"""The stored answers of pushes, imports and separate forks keep the bytes that releases read."""

import pytest

from quorepo.cluster.state.path_answer import STAGED_MARK, PathAnswer

STORED = {
    b'{"path": "team/app"}': PathAnswer("team/app"),
    b'{"path": "a", "more": true}': PathAnswer("a", has_more=True),
    b'{"path": "a", "source": [1, 0]}': PathAnswer("a", source=(1, 0)),
    b'{"path": "a", "lfs": false, "filled": false}': PathAnswer("a", is_staged=True),
    b'{"path": "a", "source": [2, 7], "lfs": true, "filled": true}': PathAnswer(
        "a", source=(2, 7), is_staged=True, has_lfs=True, is_filled=True
    ),
}


@pytest.mark.parametrize(("stored", "answer"), STORED.items())
def test_stored_push_result_keeps_its_byte_encoding(stored, answer):
    assert answer.encode() == stored
    assert PathAnswer.decode(stored) == answer
    assert (STAGED_MARK in stored) == answer.is_staged


def test_import_result_stored_by_a_release_without_lfs_is_decoded():
    answer = PathAnswer.decode(b'{"path": "a", "filled": true}')
    assert answer == PathAnswer("a", is_staged=True, is_filled=True)


@pytest.mark.parametrize("stored", [b"", b'{"oid": "ab"}', b'{"x": {"path": "a", "filled": true}}'])
def test_stored_result_that_is_no_push_or_import_result_decodes_to_none(stored):
    assert PathAnswer.decode(stored) is None
