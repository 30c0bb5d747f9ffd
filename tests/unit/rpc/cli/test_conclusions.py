"""When the message of an error or of a command's failure says that nothing was changed."""

import pytest

from quorepo.rpc.cli.backup.archive_options import archive_failures, reporting_incomplete
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, EXIT_UNKNOWN, Failure, only_reading
from quorepo.storage.errors import (
    AppliedBefore,
    FatalError,
    LimitExceeded,
    OutcomeUnknown,
    Rejected,
)

REFUSAL = Rejected("no x", unchanged=True)


@pytest.mark.parametrize(
    "error",
    [
        Rejected("no x", unchanged=True, next_step="look"),
        LimitExceeded("no x", unchanged=True, limit="a.b", next_step="look"),
        FatalError("no x", unchanged=True, next_step="look"),
    ],
)
def test_error_text_is_cause_then_nothing_was_changed_then_next_step(error):
    assert str(error) == "no x; nothing was changed; look"


@pytest.mark.parametrize("kind", [Rejected, FatalError, Failure])
def test_error_does_not_say_nothing_was_changed_by_default(kind):
    assert str(kind("no x")) == "no x"


def test_nothing_was_changed_is_part_of_the_message_and_not_of_the_metadata():
    assert REFUSAL.message == "no x; nothing was changed"
    assert REFUSAL.metadata == {}


@pytest.mark.parametrize("kind", [OutcomeUnknown, AppliedBefore])
def test_only_a_rejection_says_that_nothing_was_changed(kind):
    assert str(kind("no x", unchanged=True)) == "no x"
    assert str(kind(f"half done ({REFUSAL.message})")) == "half done (no x)"


def test_failure_adds_nothing_was_changed_to_its_message_except_when_shown_for_a_read():
    failure = Failure("no x", unchanged=True)
    assert failure.message == "no x; nothing was changed"
    assert failure.cause == "no x"
    assert failure.read_message == "no x"


def test_failure_with_its_own_closing_phrase_shows_it_instead_of_nothing_was_changed():
    failure = Failure("no x", unchanged=True, conclusion="y was added")
    assert failure.message == "no x; y was added"
    assert failure.read_message == failure.message


@pytest.mark.parametrize("exit_code", [EXIT_UNKNOWN, EXIT_PARTLY])
def test_unknown_or_partial_failure_never_says_nothing_was_changed(exit_code):
    assert Failure("no x", unchanged=True, exit_code=exit_code).message == "no x"
    assert Failure(f"half done: {REFUSAL}", exit_code=exit_code).message == "half done: no x"


def test_failed_archive_read_does_not_say_nothing_was_changed():
    with pytest.raises(Failure) as caught, only_reading(), archive_failures():
        raise Rejected("no x", unchanged=True)
    assert caught.value.message == "no x"


def test_error_of_a_partly_done_operation_drops_nothing_was_changed_from_its_inner_cause():
    with pytest.raises(Failure) as caught, reporting_incomplete("the expiry"):
        raise Rejected("no x", unchanged=True)
    assert caught.value.message == "the expiry is not complete: no x"
