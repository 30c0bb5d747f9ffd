"""Finds tracebacks, and alarms about states, in the logs of the nodes that tests start.

A supervisor restarts a process that crashed, and a node repairs its state, so a test may pass
beside a bug. `tests/conftest.py` fails it unless `expects_traceback` or `damages_state` marks it.
"""

import contextlib
import re
from pathlib import Path

# From the line that has the word, to the first later line that is not indented.
_TRACEBACK = re.compile(r"^.*Traceback \(most recent call last\).*(?:\n[ \t].*)*\n?.*", re.M)
_ALARMS = ("state is damaged", "state differs from")

_watched: dict[tuple[Path, str], dict[Path, int]] = {}  # how far each file was read
_found: list[str] = []
_alarms: list[str] = []


def watch(folder, pattern):
    """From now on, reads the files that match below the folder."""
    _watched.setdefault((folder, pattern), {})


def read():
    """Reads the new lines. Call it before logs are emptied or deleted."""
    for (folder, pattern), offsets in list(_watched.items()):
        if not folder.exists():
            del _watched[folder, pattern]
        for path in folder.glob(pattern):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                offset = offsets.get(path, 0)
                file.seek(offset if offset <= path.stat().st_size else 0)  # a test has emptied it
                search(path, file.read().decode(errors="replace"))
                offsets[path] = file.tell()


def search(source, text):
    """Notes the tracebacks and the alarms in a piece of a log."""
    if "Traceback" in text:  # much faster than the pattern
        _found.extend(f"{source}:\n{one}" for one in _TRACEBACK.findall(text))
    for words in _ALARMS:
        if words in text:
            _alarms.extend(f"{source}: {line}" for line in text.splitlines() if words in line)


def take_tracebacks():
    """Returns those that were logged since the last call."""
    read()
    found, _found[:] = _found[:], []
    return found


def take_alarms():
    """Returns the lines about a damaged or differing state since the last call."""
    read()
    found, _alarms[:] = _alarms[:], []
    return found
