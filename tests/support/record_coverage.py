"""Records the coverage of each process that uses the Python of `make coverage`.

A .pth file runs it. coverage.py's own hook needs a variable, which workers do not inherit. It also
saves only at a normal exit, but workers always end by SIGKILL, and so do many nodes. Here a killed
process loses at most its last second.
"""

import atexit
import os
import threading
from pathlib import Path

import coverage

ROOT = Path(__file__).resolve().parents[2]


def record():
    recorder = coverage.Coverage(
        data_file=ROOT / "build/coverage/data/process", data_suffix=True, branch=True,
        include=[f"{ROOT}/{folder}/*" for folder in ("cluster", "rpc", "storage")],
        config_file=False,
    )  # fmt: skip
    recorder.set_option("run:disable_warnings", ["no-data-collected"])
    recorder.start()
    exiting = threading.Event()
    saving = threading.Lock()  # a fork must not copy a half-finished save
    os.register_at_fork(
        before=saving.acquire, after_in_parent=saving.release, after_in_child=saving.release
    )

    def save_every_second():
        while not exiting.wait(1):
            with saving:
                recorder.save()

    saver = threading.Thread(target=save_every_second, name="coverage", daemon=True)
    saver.start()

    @atexit.register  # after `start`, so that it runs before coverage.py closes its file
    def finish():
        exiting.set()
        saver.join()
        recorder.stop()
        recorder.save()


record()
