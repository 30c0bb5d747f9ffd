"""Forks the workers and import processes of an edge from templates, as a node forks its workers.

A new Python spends a third of a second or more on its imports, and the tests of `edge/` start
thousands. A fork runs the same `main`, with the same arguments and environment, and talks through
the product's `ForkedProcess`. `unit/storage/workers/` and `system/` test the ordinary starts.

Run as a script, this file is a template: `templates.py LISTENING-DESCRIPTOR PARENT MODULE`.
"""

import contextlib
import gc
import importlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor

from quorepo.storage import worker_template
from quorepo.storage.processes import heartbeat
from quorepo.storage.processes.process import die_with_parent
from quorepo.storage.workers.child_process import start_child
from quorepo.storage.workers.forked_process import SOCKET_NAME, ForkedProcess

_WORKER = "quorepo.storage.worker"
_PRELOADED = {_WORKER: (*worker_template._PRELOADED, "quorepo.storage.operations.operation_jobs")}


class Templates:
    """Starts a template for each module and environment, when a child first needs it."""

    def __init__(self):
        self._folders = {}
        self._lock = threading.Lock()  # each edge has its own thread
        self._at_close = contextlib.ExitStack()
        # A template dies with the thread that started it, so that must outlive every edge.
        self._starter = self._at_close.enter_context(ThreadPoolExecutor(1, "templates"))

    async def start_child(self, module, variables):
        """Replaces the product's function of this name."""
        environment = {name: os.environ[name] for name in variables if name in os.environ}
        key = module, *environment.items()
        with self._lock:
            if key not in self._folders:
                self._folders[key] = self._starter.submit(self._start, module, environment).result()
        try:
            return await ForkedProcess.start(self._folders[key])
        except TimeoutError:  # on a busy machine the template may still be importing
            return await start_child(module, variables)

    def close(self):
        self._at_close.close()

    def _start(self, module, environment):
        folder = self._at_close.enter_context(tempfile.TemporaryDirectory())
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(os.path.join(folder, SOCKET_NAME))
            listener.listen()
            arguments = str(listener.fileno()), str(os.getpid()), module
            process = subprocess.Popen(
                [sys.executable, "-P", __file__, *arguments],
                stdin=subprocess.DEVNULL, pass_fds=[listener.fileno()], cwd="/", env=environment,
            )  # fmt: skip
        self._at_close.enter_context(process)
        self._at_close.callback(process.kill)
        return folder


def _serve(descriptor, parent, module):
    """Serves until it is killed. In a child, it returns that child's exit code."""
    die_with_parent(int(parent))
    gc.disable()
    main = importlib.import_module(module).main
    for name in _PRELOADED.get(module, ()):
        importlib.import_module(name)
    gc.freeze()
    gc.enable()

    heartbeat.WAKE_S = None  # no supervisor watches it, and tests measure the memory of children
    template_pid = os.getpid()
    template = worker_template._Template(socket.socket(fileno=int(descriptor)))
    request = template.serve()

    template.close()
    for standard, pipe in enumerate(request.pipes):
        os.dup2(pipe, standard)
        os.close(pipe)
    sys.argv[1:] = str(template_pid), request.log_level
    return main(template_pid, request.log_level) if module == _WORKER else main()


if __name__ == "__main__":
    sys.exit(_serve(*sys.argv[1:]))
