"""Shows quorepo's own modules the standard library of the system in SIMULATED_PLATFORM.

mypy's stubs tell which names that system lacks. The kernel and the dependencies stay Linux's.
"""

import ast
import builtins
import ctypes
import functools
import importlib.util
import os
import sys
from pathlib import Path
from types import SimpleNamespace

PLATFORM = os.environ["SIMULATED_PLATFORM"]
STUBS = Path(importlib.util.find_spec("mypy").origin).parent / "typeshed/stdlib"
ABSENT = {"uvloop", "cmarkgfm", "re2", "pysequoia", "zlib_ng", "sha1dc"}
REDUCED = {"os": "os/__init__"} | {one: one for one in ("errno", "signal", "time", "mmap")}
real_import = builtins.__import__


def names(statements, platform):
    scope = {"sys": SimpleNamespace(platform=platform, version_info=sys.version_info)}
    for one in statements:
        if isinstance(one, ast.If):
            yield from names(
                one.body if eval(ast.unparse(one.test), scope) else one.orelse, platform
            )
        elif isinstance(one, ast.AnnAssign):
            yield one.target.id
        elif isinstance(one, ast.FunctionDef | ast.ClassDef):
            yield one.name


@functools.cache
def reduced(module):
    stub = ast.parse((STUBS / f"{REDUCED[module.__name__]}.pyi").read_bytes()).body
    lacking = set(names(stub, "linux")) - set(names(stub, PLATFORM))
    return SimpleNamespace(**{name: it for name, it in vars(module).items() if name not in lacking})


class System:
    platform = PLATFORM
    __getattr__ = staticmethod(functools.partial(getattr, sys))
    __setattr__ = staticmethod(functools.partial(setattr, sys))


def limited_import(name, globals=None, *rest, **named):
    module = real_import(name, globals, *rest, **named)
    if not (globals or {}).get("__name__", "").startswith("quorepo"):
        return module
    if name.partition(".")[0] in ABSENT:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    if name == "ctypes" and PLATFORM == "win32":
        return SimpleNamespace(**vars(ctypes) | {"CDLL": None})
    return System() if name == "sys" else reduced(module) if name in REDUCED else module


if PLATFORM == "win32":
    ABSENT |= {"fcntl", "resource", "pwd", "grp", "termios"}
    sys.stdout.reconfigure(encoding="cp1252", newline="\r\n")
builtins.__import__ = limited_import
