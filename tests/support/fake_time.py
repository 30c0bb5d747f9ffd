"""A wall clock for single processes, through libfaketime. `make clients` gets the library.

The machine's clock and the monotonic clock stay real. So do the times of files, except as
`Path.stat` reports them (fake_time_site.py).
"""

import shutil
import sysconfig
import time
from pathlib import Path

from support.other_clients import installed

DAY_S = 86400
_CACHE_S = 1


class FakeClock:
    """The clock of all processes that start with `environment`, or after `wrapper`."""

    def __init__(self, folder):
        platform = sysconfig.get_config_var("MULTIARCH")
        library = installed(f"libfaketime-0.9.10/usr/lib/{platform}/faketime/libfaketimeMT.so.1")
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(Path(__file__).with_name("fake_time_site.py"), folder / "sitecustomize.py")
        self._file = folder / "offset"
        self._write(0)
        self.environment = {
            "LD_PRELOAD": str(library),
            "PYTHONPATH": str(folder),
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_CACHE_DURATION": str(_CACHE_S),
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
        self.wrapper = ["env", *(f"{name}={value}" for name, value in self.environment.items())]

    def set(self, *, days=0, seconds=0):
        """Sets the distance from the real time. Returns when running processes see it."""
        self._write(round(days * DAY_S + seconds))
        # The library keeps the file's content until its own count of whole seconds has passed.
        cached_until = int(time.time()) + _CACHE_S + 1
        while (left_s := cached_until - time.time()) > 0:
            time.sleep(left_s)

    def now(self):
        """The time that those processes see."""
        return time.time() + self.offset_s

    def _write(self, offset_s):
        self.offset_s = offset_s
        with self._file.with_name("steps").open("a") as steps:
            steps.write(f"{time.time()} {offset_s}\n")
        new = self._file.with_suffix(".new")
        new.write_text(f"{offset_s:+d}\n")
        new.replace(self._file)
