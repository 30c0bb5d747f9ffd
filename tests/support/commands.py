"""Runs the `quorepo` command in processes that are forked after its imports.

The imports are most of a command's CPU time, and tests run thousands of commands. Each command
still is a process with its own environment, output and exit code. Run as a script, this file is
the parent of those processes: it reads one request a line, answers with the exit code, and imports
what the command imported. The same serves a script that tests start many times.
"""

import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

_OUTPUTS = ("stdout", "stderr")
_FIRST_ENVIRONMENT = dict(os.environ)  # no test has changed it yet


class Commands:
    """Any thread may `run` one. `wrapper` is a command that runs its last arguments elsewhere.
    `program` is "quorepo", or the path of a script."""

    def __init__(self, wrapper=lambda argv: argv, program="quorepo"):
        self._wrapper = wrapper
        self._program = str(program)
        self._idle = []

    def run(self, *arguments, environment=None, cwd=".", check=True, timeout_s=120):
        """As `subprocess.run`, with nothing on stdin. `environment` adds to that of the test."""
        argv = [self._program, *map(str, arguments)]
        environment = {**os.environ, "NO_COLOR": "1", **(environment or {})}
        with tempfile.TemporaryDirectory() as folder:
            code = self._ask([folder, argv, environment, str(Path(cwd).absolute()), timeout_s])
            stdout, stderr = (Path(folder, name).read_text() for name in _OUTPUTS)
        if code == -signal.SIGALRM:
            raise subprocess.TimeoutExpired(argv, timeout_s, stdout, stderr)
        done = subprocess.CompletedProcess(argv, code, stdout, stderr)
        assert not check or done.returncode == 0, f"{argv}: {done.stdout}{done.stderr}"
        return done

    def close(self):
        while self._idle:
            self._idle.pop().communicate()

    def _ask(self, request):
        try:
            parent = self._idle.pop()
        except IndexError:
            parent = subprocess.Popen(
                self._wrapper([sys.executable, "-P", __file__]), env=_FIRST_ENVIRONMENT,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )  # fmt: skip
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(parent)
            on_failure.callback(parent.kill)
            print(json.dumps(request), file=parent.stdin, flush=True)
            code = int(parent.stdout.readline())
            on_failure.pop_all()
        self._idle.append(parent)
        return code


_here = Commands()
atexit.register(_here.close)
run_quorepo = _here.run


def script(path):
    """Returns the `Commands` that run a script. Its imports must not read the environment."""
    commands = Commands(program=path)
    atexit.register(commands.close)
    return commands


def _become_command(folder, argv, environment, cwd, timeout_s):
    """Ends the process, as the command does."""
    for number, path in enumerate([os.devnull, *(Path(folder, name) for name in _OUTPUTS)]):
        opened = os.open(path, os.O_RDWR | os.O_CREAT)
        os.dup2(opened, number)
        os.close(opened)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(cwd)
    sys.argv = argv
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.setitimer(signal.ITIMER_REAL, timeout_s)
    if "QUOREPO_FAILPOINTS" in environment:  # only the import reads it
        importlib.reload(importlib.import_module("quorepo.storage.failpoints"))
    known = set(sys.modules)
    try:
        run = runpy.run_module if argv[0] == "quorepo" else runpy.run_path
        run(argv[0], run_name="__main__")
    finally:
        Path(folder, "imported").write_text("\n".join(m for m in [*sys.modules] if m not in known))
    sys.exit()


def _import_the_same(folder):
    with contextlib.suppress(FileNotFoundError):  # the command was killed
        for name in Path(folder, "imported").read_text().split():
            with contextlib.suppress(ImportError):  # another module makes this one
                importlib.import_module(name)
    threads = 2 if "record_coverage" in sys.modules else 1
    assert len(list(Path("/proc/self/task").iterdir())) == threads, "a fork copies only one thread"
    gc.freeze()


def _serve():
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback at Ctrl-C
    while line := sys.stdin.readline():
        folder, *request = json.loads(line)
        if not (child := os.fork()):
            _become_command(folder, *request)
        _, status = os.waitpid(child, 0)
        _import_the_same(folder)
        print(os.waitstatus_to_exitcode(status), flush=True)


if __name__ == "__main__":
    _serve()
