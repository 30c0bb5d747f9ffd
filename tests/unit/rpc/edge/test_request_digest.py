"""A request's digest tells a retry from another request that reuses its id."""

import pytest

from quorepo.rpc.edge.request.request_digest import is_other_request, joined

A, B, C, D = (letter * 16 for letter in (b"a", b"b", b"c", b"d"))


def test_joined_request_digest_is_unchanged_for_equal_parts_and_concatenated_otherwise():
    assert joined(A, A, A) == A
    assert joined(A, B, C) == A + B[:8] + C[:8]


@pytest.mark.parametrize(
    ("stored", "asked", "is_other"),
    [
        pytest.param(A, A, False, id="same"),
        pytest.param(A, B, True, id="different"),
        pytest.param(b"", A, False, id="none stored"),
        pytest.param(A, b"", False, id="none asked"),
        pytest.param(joined(A, B, C), A, False, id="same bytes at a node of 0.14.0"),
        pytest.param(joined(A, B, C), joined(D, B, C), False, id="other chunks"),
        pytest.param(joined(A, B, C), joined(D, B, b""), False, id="unfinished stream"),
        pytest.param(joined(A, B, C), joined(D, B, D), True, id="other content"),
        pytest.param(joined(A, B, B), B, False, id="without a confirmation"),
        pytest.param(A, joined(B, C, C), False, id="0.14.0 may have stored it"),
    ],
)
def test_retry_counts_as_a_different_request_only_if_its_digest_proves_it(stored, asked, is_other):
    assert is_other_request(stored, asked) == is_other
