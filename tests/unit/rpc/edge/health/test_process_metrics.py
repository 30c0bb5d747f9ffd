"""What /metrics says of the processes of a node."""

import gc
import os
import subprocess
import sys
import time

from prometheus_client.parser import text_string_to_metric_families

from quorepo.rpc.edge.health import process_metrics
from quorepo.rpc.edge.health.process_metrics import ProcessMetrics

_MIB = 1024 * 1024
_WORKER = f"""
import os, sys
memory = bytearray({64 * _MIB})
while sum(os.times()[:2]) < 0.2:
    pass
files = [open(os.devnull) for _ in range(50)]
print("ready", flush=True)
sys.stdin.read()
"""


def read(metrics):
    """By name and process."""
    families = text_string_to_metric_families(metrics.text().decode())
    return {(s.name, s.labels.get("process")): s.value for f in families for s in f.samples}


def test_worker_metrics_are_summed_and_cpu_time_survives_worker_exit():
    metrics = ProcessMetrics()
    before = read(metrics)
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", _WORKER], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        for _ in range(2)
    ]
    try:
        for worker in workers:
            assert worker.stdout is not None
            assert worker.stdout.readline() == b"ready\n"
        running = read(metrics)
    finally:
        for worker in workers:
            worker.communicate()
    ended = read(metrics)
    memory = ("process_resident_memory_bytes", "workers")
    files, cpu = ("process_open_fds", "workers"), ("process_cpu_seconds_total", "workers")
    assert running[memory] - before[memory] > 2 * 64 * _MIB
    assert running[files] - before[files] >= 2 * 50
    assert ended[memory] == before[memory]
    # The kernel counts hundredths of a second, and as floats 62.83 - 62.43 is less than 0.4.
    assert round(running[cpu] - before[cpu], 2) >= 0.4
    assert ended[cpu] >= running[cpu]


def test_edge_process_reports_its_own_fds_memory_and_start_time():
    gc.collect()  # or it may close an earlier test's files between the two looks
    found = read(ProcessMetrics())
    with open(os.devnull):
        more = read(ProcessMetrics())
    assert more["process_open_fds", "edge"] == found["process_open_fds", "edge"] + 1
    assert found["process_open_fds", "edge"] <= found["process_max_fds", "edge"]
    assert found["process_start_time_seconds", "edge"] <= time.time()
    assert found["process_resident_memory_bytes", "edge"] > 10 * _MIB


def test_worker_cpu_time_metric_keeps_rising_after_the_workers_parent_restarts(monkeypatch):
    code = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {_WORKER!r}], input=b'')"
    metrics, seen = ProcessMetrics(), [0.0]
    for _ in range(2):
        with subprocess.Popen(
            [sys.executable, "-c", f"{code}; print(flush=True); sys.stdin.read()"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as parent:
            assert parent.stdout.readline() + parent.stdout.readline() == b"ready\n\n"
            monkeypatch.setattr(process_metrics, "node_pids", lambda: {"archiver": [parent.pid]})
            seen.append(read(metrics)["process_cpu_seconds_total", "workers"])
        assert seen[-1] - seen[-2] > 0.19
