"""Imported at the start of a node's processes: an eviction's unlink hangs while `hold` exists."""

import sys
import time
from pathlib import Path

_HOLD = Path(__file__).with_name("hold")


def _wait_before_the_unlink(event, arguments):
    if event == "os.remove" and "/objects/pack/pack-" in str(arguments[0]):
        while _HOLD.exists():
            _HOLD.with_name("held").touch()
            time.sleep(0.05)


if "quorepo.rpc.node.core_main" in sys.orig_argv:
    sys.addaudithook(_wait_before_the_unlink)
