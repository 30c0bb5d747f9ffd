"""After the pause of a refused credential, one mirror tries it for all."""

import contextlib
from types import SimpleNamespace

import pytest

from quorepo.rpc.edge.access.mirror_records import MirrorRecord
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors import pauses
from quorepo.rpc.features.mirrors.records import Mirror, State


def mirror(name):
    record = MirrorRecord(
        f"https://forge.example/{name}.git", "Bearer old", (), False, 60, b"", 0, ""
    )
    return Mirror(name, name, "pull", record, b"", State(), 0)


def refusal(status):
    error = SourceFailed("refused")
    error.status = status
    return error


def is_sent(paused, name):
    """Makes a request that gets 404 if it is sent, which says nothing about the credential."""
    with pytest.raises(SourceFailed) as failed, paused.with_backoff(mirror(name)):
        raise refusal(404)
    return failed.value.status == 404


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(pauses, "time", clock)
    return clock


@pytest.fixture
def paused(clock):
    """The pauses of a node, just after that of the credential has ended."""
    paused = pauses.Pauses()
    for name in "abc":
        with contextlib.suppress(SourceFailed), paused.with_backoff(mirror(name)):
            raise refusal(401)
    assert not is_sent(paused, "d")
    clock.now += pauses._REFUSED_PAUSE_S
    return paused


@pytest.mark.parametrize("status", [200, 401, 404])
def test_after_a_backoff_one_mirror_probes_the_source_while_the_others_wait(paused, status):
    with contextlib.suppress(SourceFailed), paused.with_backoff(mirror("a")):
        sent = [is_sent(paused, name) for name in "bac"]  # a cache's run makes nested requests
        if status != 200:
            raise refusal(status)

    assert sent == [False, True, False]
    assert is_sent(paused, "b") == (status != 401)


def test_mirror_may_retry_after_one_backoff_even_while_another_mirrors_retry_still_runs(
    paused, clock
):
    with paused.with_backoff(mirror("a")):
        clock.now += pauses._REFUSED_PAUSE_S
        assert is_sent(paused, "b")
