"""Records the coverage of each process that uses the Python of `make coverage`.

A .pth file imports it. The library's own hook needs a variable, which workers do not inherit. It
also saves only at a normal exit, but workers always end by SIGKILL, and so do many nodes. Here a
killed process loses at most its last half second.

Calling `Coverage.save` that often makes a node four times slower. So each process appends only its
new branches to a file, which needs an internal of the pinned library.
"""

import atexit
import json
import os
import signal
import threading
from pathlib import Path

import coverage

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build/coverage"

_recorder = coverage.Coverage(
    data_file=FOLDER / "all", branch=True, config_file=False,
    include=[f"{ROOT}/{folder}/*" for folder in ("cluster", "rpc", "storage")],
)  # fmt: skip
_recorder.start()
_arcs = _recorder._collector.data  # a set for each source file
_saved = {}


@atexit.register
def _save():
    grown = {
        file: arcs.copy()
        for file, arcs in _arcs.copy().items()
        if len(arcs) > len(_saved.get(file, ()))
    }
    if grown:
        new = {file: list(arcs.difference(_saved.get(file, ()))) for file, arcs in grown.items()}
        with open(f"{FOLDER}/data/{os.getpid()}", "ab", buffering=0) as output:
            output.write(f"\n{json.dumps(new)}".encode())
        _saved.update(grown)


def _keep_saving():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for the program
    never = threading.Event()
    while not never.wait(0.5):
        _save()


def combine():
    """Writes the branches of all processes into the library's data file."""
    found = {}
    for path in (FOLDER / "data").iterdir():
        for line in path.read_text().splitlines():
            if line.endswith("}"):  # unless a kill has truncated it
                for file, arcs in json.loads(line).items():
                    # The C tracer packs the two lines of an arc into one number.
                    pairs = (tuple(arc) if isinstance(arc, list) else arc for arc in arcs)
                    found.setdefault(file, set()).update(pairs)
    _saved.update(found)
    _arcs.update(found)
    _recorder.save()


threading.Thread(target=_keep_saving, name="coverage", daemon=True).start()
