"""Starts a Python module as a child process, and reads its messages and its standard error.

Workers and the process of an import are such children.
"""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncIterator, Iterable
from typing import Any, Final

from quorepo.storage.processes.logs import fields, level_of_workers
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.forked_process import WORKER_VARIABLES, ForkedProcess
from quorepo.storage.workers.job_frames import FRAME_HEADER, body_size, decode

logger = logging.getLogger(__name__)

_LINE_CHARACTERS_MAX: Final = 2000

WorkerProcess = asyncio.subprocess.Process | ForkedProcess


async def start_worker() -> WorkerProcess:
    """Starts a worker by having the node's fork server (the *template*) fork it. Without one that
    answers, it starts a new Python, so that no job depends on the template.
    """
    if folder := os.environ.get(FOLDER_VARIABLE):
        try:
            return await ForkedProcess.start(folder)
        except OSError as error:
            why = str(error) or "no answer"
            logger.info("starting a worker without the template", extra=fields(error=why))
    return await start_child("quorepo.storage.worker", WORKER_VARIABLES)


async def start_child(module: str, variables: Iterable[str]) -> asyncio.subprocess.Process:
    """Runs `module` with three pipes, and with only these `variables` of our environment.

    Its arguments are the id of this process and the log level.
    """
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",  # the working directory never shadows a module
        "-m",
        module,
        str(os.getpid()),
        level_of_workers(),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        cwd="/",
        env={name: os.environ[name] for name in variables if name in os.environ},
    )


async def receive_message(stdout: asyncio.StreamReader, kind: Any) -> Any:
    """Reads a child's next message, which must have the type `kind`.

    Raises IncompleteReadError at the end of the stream, ValueError for a frame that is too long,
    and msgspec.DecodeError for a malformed message.
    """
    size = body_size(await stdout.readexactly(FRAME_HEADER.size))
    return decode(await stdout.readexactly(size), kind)


async def error_lines(stderr: asyncio.StreamReader) -> AsyncIterator[str]:
    """Yields the lines of a child's standard error, and truncates long ones."""
    while chunk := await stderr.read(65536):
        for line in chunk.decode("utf-8", "backslashreplace").splitlines():
            yield line[:_LINE_CHARACTERS_MAX]
