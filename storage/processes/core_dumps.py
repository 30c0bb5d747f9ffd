"""Keeps a process's memory, and so its keys and tokens, out of core dumps.

Source: core(5). It loads on every system, because the command line uses it.
"""

import contextlib
import sys
from pathlib import Path


def forbid_core_dumps() -> None:
    """Turns off the core dumps of this process, and of all that it starts from now on."""
    if sys.platform == "win32":
        return
    import resource

    _soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard))

    # Linux ignores the limit if it pipes dumps to a program, but it obeys this filter.
    # PR_SET_DUMPABLE would not survive an exec, and would close /proc/PID to the supervisor.
    with contextlib.suppress(OSError):  # other systems and some sandboxes lack the file
        Path("/proc/self/coredump_filter").write_text("0")
