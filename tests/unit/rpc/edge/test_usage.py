"""The sums of the busiest cover a window of time, in bounded memory."""

from quorepo.rpc.edge.request.usage import WINDOW_S, RecentUsage, Usage, busiest


def test_usage_table_keeps_the_heaviest_consumers_among_100000_light_ones():
    now = 0.0
    usage = RecentUsage(lambda: now)
    steady = {"cpu": Usage(cpu_s=1.0), "bytes": Usage(sent_bytes=10**6), "requests": Usage(2)}
    for number in range(100_000):
        now = number * WINDOW_S / 100_000
        usage.add(f"r{number}", Usage(1, 0.001, 100, 100))
        if number % 100 == 0:
            for name, amounts in steady.items():
                usage.add(name, amounts)
    sums = usage.sums()
    assert len(sums) <= 6000
    assert busiest(sums, 1) == {
        "cpu": Usage(cpu_s=1000.0),
        "bytes": Usage(sent_bytes=10**9),
        "requests": Usage(2000),
    }


def test_old_usage_expires_even_on_an_idle_node():
    now = 0.0
    usage = RecentUsage(lambda: now)
    usage.add("app", Usage(1))
    now = 100.0
    usage.add("app", Usage(2))
    assert usage.sums() == {"app": Usage(3)}
    now = WINDOW_S + 1
    assert usage.sums() == {"app": Usage(2)}
    now += 100
    assert usage.sums() == {}
