"""The folder of the programs that only slow tests and benchmarks need."""

import os
from pathlib import Path


def cache_folder() -> Path:
    """Where the programs of comparisons are kept between runs."""
    path = Path(os.environ.get("QUOREPO_BENCH_CACHE", Path.home() / ".cache/quorepo-bench"))
    path.mkdir(parents=True, exist_ok=True)
    return path
