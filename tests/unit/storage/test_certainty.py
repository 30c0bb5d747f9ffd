"""The one rule by which client, edge and core call a failure certain."""

import subprocess
import sys

import pytest

from quorepo.storage.certainty import Certainty


@pytest.mark.parametrize("cause", ["timeout", ""])
def test_request_is_known_to_have_failed_only_until_an_attempt_has_an_unknown_outcome(
    cause: str,
) -> None:
    certainty: Certainty[str] = Certainty()
    assert certainty.is_certain()
    certainty.note_unknown(cause)
    assert not certainty.is_certain()
    assert certainty.unknown_cause == cause


def test_outcome_after_a_timeout_is_certain_only_if_the_reply_recognizes_the_request_id() -> None:
    """One call may carry many requests, and each has its own answer."""
    certainty: Certainty[str] = Certainty()
    certainty.note_unknown("timeout")
    assert certainty.is_certain(knows_request=True)
    assert not certainty.is_certain()


def test_client_imports_no_other_server_module() -> None:
    code = "import sys, quorepo.rpc.client.attempts; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    server = [name for name in loaded if name.startswith(("quorepo.storage.", "quorepo.cluster"))]
    assert server == ["quorepo.storage.certainty"]
