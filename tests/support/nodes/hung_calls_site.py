"""The `sitecustomize` of a node whose files and DNS hang. Flag files beside it control it.

While `watch` exists, it adds to `on-loop` each lookup, and each use of a foreign file, by an event
loop. While `hang` exists, lookups and configured files hang. It does not see calls in C libraries.
"""

import asyncio
import os
import sys
import time
import traceback

_HERE = os.path.dirname(__file__)
_LOCAL = (
    *os.environ["LOCAL_FOLDERS"].split(os.pathsep),
    *(_HERE, sys.prefix, sys.base_prefix, "/proc", "/sys", "/dev", "/tmp/quorepo-run-"),
)
_CONFIGURED = os.path.dirname(_HERE) + "/"


def _is_set(flag):
    return os.access(f"{_HERE}/{flag}", os.F_OK)


def _meet(subject, *, hangs):
    if asyncio._get_running_loop() and _is_set("watch"):
        with open(f"{_HERE}/on-loop", "a") as file:
            file.write(f"{subject}\n{''.join(traceback.format_stack(limit=8))}\n")
        return
    while hangs and _is_set("hang"):
        time.sleep(0.1)


def _meet_file(path):
    name = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""
    if name.startswith("/") and not f"{name}/".startswith(_LOCAL):
        _meet(name, hangs=name.startswith(_CONFIGURED))


def _audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        _meet_file(arguments[0])
    elif event in ("socket.getaddrinfo", "socket.gethostbyname") and arguments[0] != "127.0.0.1":
        _meet(arguments[0], hangs=True)


def _stat(path, *, real=os.stat, **options):  # it has no audit event
    _meet_file(path)
    return real(path, **options)


sys.addaudithook(_audit)
os.stat = _stat
