"""Imported at the start of a node's processes: a base of the backup waits while `hold` exists.

It stands in for a base that takes hours. The base has copied the state but has read no pack yet,
and the log's upload continues.
"""

import sys
import time
from pathlib import Path

_HOLD = Path(__file__).with_name("hold")


def _wait_before_the_catalog(event, arguments):
    if event == "sqlite3.connect" and "/1/catalog.sqlite3" in str(arguments[0]):
        _HOLD.with_name("held").touch()
        while _HOLD.exists():
            time.sleep(0.1)


if "quorepo.rpc.node.archiver_main" in sys.orig_argv and _HOLD.exists():
    sys.addaudithook(_wait_before_the_catalog)
