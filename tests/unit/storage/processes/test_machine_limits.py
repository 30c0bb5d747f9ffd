"""A node sizes itself by what its container allows."""

import os
import sys

import pytest

from quorepo.storage.processes.machine import (
    MemoryLimits,
    is_unlimited_pod,
    threads_max,
    usable_cores,
    usable_memory_bytes,
)

V1 = "4:memory:/docker/abc\n2:cpu,cpuacct:/docker/abc\n0::/\n"


@pytest.mark.parametrize(
    ("membership", "files", "cores", "memory"),
    [
        ("0::/\n", {"cpu.max": "250000 100000", "memory.max": "5000"}, 3, 5000),
        ("0::/\n", {"cpu.max": "max 100000", "memory.max": "max"}, 64, None),
        ("0::/a/b:c\n", {"a/memory.max": "7", "a/b:c/memory.max": "9", "a/cpu.max": "1 9"}, 1, 7),
        (V1, {"cpu/cpu.cfs_quota_us": "400", "cpu/cpu.cfs_period_us": "100"}, 4, None),
        (V1, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, 64, None),
        (V1, {"memory/memory.limit_in_bytes": "6000"}, 64, 6000),
        (V1, {"memory/docker/abc/memory.limit_in_bytes": "9223372036854771712"}, 64, None),
        ("0::/\n", {"memory.high": "4000", "memory.max": "5000"}, 64, 4000),
        ("", {}, 64, None),
    ],
)
def test_lowest_cgroup_or_machine_limit_applies(
    tmp_path, monkeypatch, membership, files, cores, memory
):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    files = {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": membership}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert (usable_cores(tmp_path), usable_memory_bytes(tmp_path)) == (cores, memory or physical)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "kubernetes")
    assert is_unlimited_pod(tmp_path) == ((cores, memory) == (64, None))


@pytest.mark.parametrize(
    ("membership", "limit", "stat"),
    [
        ("0::/", "memory.max", "anon 700\nfile 9000\nshmem 300\n"),
        (V1, "memory/memory.limit_in_bytes", "shmem 1\ntotal_rss 700\ntotal_shmem 300\n"),
    ],
)
def test_the_page_cache_counts_as_free(tmp_path, membership, limit, stat):
    own, limit = tmp_path / "proc/self/cgroup", tmp_path / "sys/fs/cgroup" / limit
    for path, text in {own: membership, limit: 2**29, limit.with_name("memory.stat"): stat}.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(text))
    assert MemoryLimits(2**28, tmp_path).free_bytes() == (512 - 48) * 2**20 - 1000
    assert not MemoryLimits(2**30, tmp_path)  # an explicit setting wins


def test_changed_memory_limit_applies_at_once_and_sibling_usage_is_ignored(tmp_path):
    own, shared = tmp_path / "proc/self/cgroup", tmp_path / "sys/fs/cgroup/slice"
    files = {own: "0::/slice/node\n", shared / "node/memory.stat": "anon 7"}
    files |= {shared / "memory.high": f"{2**29}\n", shared / "memory.stat": f"anon {2**29}"}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    limits = MemoryLimits(2**28, tmp_path)
    assert limits.free_bytes() == (512 - 48) * 2**20 - 7
    (shared / "memory.high").write_text(f"{2**30}\n")
    assert limits.free_bytes() == (1024 - 48) * 2**20 - 7
    (shared / "memory.high").write_text("max\n")
    assert limits.free_bytes() > 2**40


@pytest.mark.parametrize(
    ("pids_max", "ulimit", "uid", "limit"),
    [
        ("60", "90", 7, 60),
        ("max", "90", 7, 90),
        ("max", "90", 0, None),
        ("max", "unlimited", 7, None),
    ],
)
def test_threads_are_limited_by_the_cgroup_and_by_ulimit(tmp_path, pids_max, ulimit, uid, limit):
    files = {
        "proc/5/cgroup": "0::/unit",
        "proc/5/status": f"Name:\tcore\nUid:\t{uid}\t{uid}",
        "proc/5/limits": f"Limit\nMax processes   {ulimit}   {ulimit}   processes",
        "sys/fs/cgroup/unit/pids.max": pids_max,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert threads_max(5, tmp_path) == (limit or sys.maxsize)
