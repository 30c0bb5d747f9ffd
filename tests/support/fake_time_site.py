"""The `sitecustomize` of a Python process under `FakeClock`. It fills two gaps of libfaketime."""

import os
import select
import time
from pathlib import Path

_STEPS = Path(__file__).with_name("steps")
_real_stat = Path.stat


def sleep(seconds):
    """libfaketime 0.9.10 also shifts monotonic deadlines, so that time.sleep fails with EINVAL."""
    select.select((), (), (), seconds)


def stat(path, **options):
    """Dates a file by what the fake clock showed when it changed, as the kernel's clock would."""
    values, named = _real_stat(path, **options).__reduce__()[1]
    steps = [[*map(float, line.split())] for line in _STEPS.read_text().splitlines()]
    for name in ("st_mtime", "st_ctime"):
        named[name] += next((offset for since, offset in steps[::-1] if since <= named[name]), 0)
    return os.stat_result(values, named)


time.sleep, Path.stat = sleep, stat
