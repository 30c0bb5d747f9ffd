"""Which writes make a link count as narrow."""

from quorepo.cluster.peer.narrow_links import NarrowLinks


def copy(links, now, waits, streams=1):
    for seconds in waits:
        for _ in range(streams):
            links.wrote("n2", 250_000, now, now + seconds)
        now += seconds
    return links.bytes_per_s("n2", now)


def test_slow_copy_marks_a_link_as_slow_for_a_minute_or_until_a_fast_copy():
    assert copy(links := NarrowLinks(), 0, [1] * 5) == 250_000
    assert not links.bytes_per_s("n3", 5)
    assert not links.bytes_per_s("n2", 66)
    assert not copy(links, 5, [0.01] * 20)


def test_peer_pause_or_parallel_copies_do_not_mark_a_link_as_slow():
    assert not copy(NarrowLinks(), 0, [0.01, 20, 0.01])
    assert not copy(NarrowLinks(), 0, [1] * 20, streams=8)
