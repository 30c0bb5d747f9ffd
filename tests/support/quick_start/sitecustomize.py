"""Keeps the bytecode of dataclasses' methods in `__pycache__`, for the nodes that tests start.

`dataclasses` writes these methods as source, and compiles them again in every process. That is an
eighth of a node's start. The code that runs is the same.
"""

import contextlib
import dataclasses
import marshal
import os
import sys
from importlib.util import source_hash

_FOLDER = os.path.join(os.path.dirname(__file__), "__pycache__")


def _compiled(source):
    path = f"{_FOLDER}/{source_hash(source.encode()).hex()}"  # differs between versions of Python
    with contextlib.suppress(OSError, EOFError), open(path, "rb", buffering=0) as file:
        return marshal.loads(file.read())

    code = compile(source, "<string>", "exec")
    if not sys.dont_write_bytecode:
        with contextlib.suppress(OSError):  # as for Python's own bytecode
            with open(temporary := f"{path}.{os.getpid()}", "wb") as file:
                marshal.dump(code, file)
            os.replace(temporary, path)
    return code


dataclasses.exec = lambda source, *namespaces: exec(_compiled(source), *namespaces)
