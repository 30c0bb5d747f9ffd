"""The `sitecustomize` of a Python process under `FakeClock`. It fills two gaps of libfaketime."""

import os
import select
import time
from pathlib import Path

_STEPS = Path(__file__).with_name("steps")
_LAG_S = 2
_real_stat = Path.stat


def sleep(seconds):
    """libfaketime 0.9.10 also shifts monotonic deadlines, so that time.sleep fails with EINVAL."""
    select.select((), (), (), seconds)


def _offset_at(steps, moment):
    return next((offset for since, offset in steps[::-1] if since <= moment), 0)


def stat(path, **options):
    """Dates a file by what the fake clock showed when it changed, as the kernel's clock would."""
    values, named = _real_stat(path, **options).__reduce__()[1]
    steps = [[*map(float, line.split())] for line in _STEPS.read_text().splitlines()]
    for name in ("st_mtime", "st_ctime"):
        # A process sees a step late. Until then, its new files must not look old to it.
        named[name] += max(_offset_at(steps, named[name] - lag_s) for lag_s in (0, _LAG_S))
    return os.stat_result(values, named)


time.sleep, Path.stat = sleep, stat
