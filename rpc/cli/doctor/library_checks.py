"""Loads each library that a worker may need, in a new process with a worker's environment.

Workers load most of them on first use, so a node starts with a broken one. Some are optional,
because some platforms have no wheels.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence

from quorepo.rpc.cli.doctor.findings import Finding
from quorepo.storage.workers.forked_process import WORKER_VARIABLES

_REQUIRED = {  # by module, its package
    "asyncssh": "asyncssh",
    "cachetools": "cachetools",
    "cryptography.hazmat.primitives.hashes": "cryptography",
    "dulwich.pack": "dulwich",
    "msgspec": "msgspec",
    "nh3": "nh3",
    "quorepo.storage.libgit2": "pygit2",
    "pygments.lexers": "Pygments",
    "yaml": "PyYAML",
}
_OPTIONAL = (  # module, package, what builds it, and the effect of its absence
    ("cmarkgfm.cmark", "cmarkgfm", "a C compiler", "the web pages show Markdown as plain text"),
    ("re2", "google-re2", "a C++ compiler, RE2", "some searches are slow or time out"),
    ("pysequoia", "pysequoia", "Rust", "OpenPGP keys and signatures are refused"),
    ("zlib_ng.zlib_ng", "zlib-ng", "a C compiler", "pushes and reads take more CPU"),
    (
        "sha1dc",
        "sha1dc",
        "Rust (except on x86-64 with glibc 2.34 or newer)",
        "detecting SHA-1 collisions in pushes takes more CPU",
    ),
)
_PACKAGES = _REQUIRED | {module: package for module, package, *_ in _OPTIONAL}

# Prints a line for each module: its name, and `loaded`, `absent` or `broken` with the error.
# Workers do without an optional library only after an ImportError.
_LOAD = """
import importlib, signal, sys

signal.alarm(120)  # ends an import that hangs
for module in sys.argv[1:]:
    try:
        importlib.import_module(module)
    except Exception as error:
        state = "absent" if isinstance(error, ImportError) else "broken"
        print(module, state, f"{type(error).__name__}:", *str(error).split(), flush=True)
    else:
        print(module, "loaded", flush=True)
"""


def check_libraries() -> Iterator[Finding]:
    """Names each library that a worker cannot load; for an optional one, also what that costs."""
    # pip's cache may hold the broken build.
    pip = f"{shlex.quote(sys.executable)} -m pip install --force-reinstall --no-deps --no-cache-dir"
    optional = {module: (tools, effect) for module, _, tools, effect in _OPTIONAL}

    for module, state, error in _failed_imports(list(_PACKAGES)):
        package = _PACKAGES[module]
        if module in optional and state == "absent":
            tools, effect = optional[module]
            # No warning: a site that does without the feature may run `doctor --strict`.
            yield Finding(
                15,
                "info",
                f"{effect}, because {package} cannot be loaded ({error})",
                f"install {tools} and Python's headers, run `(umask 022 && {pip} {package})`, "
                "and restart the node",
            )
        else:
            yield Finding(
                15,
                "error",
                f"some requests fail, because a worker cannot load {package} ({error})",
                f"install {package} again, in the version that deploy/lock.txt names, and restart "
                "the node",
            )


def _failed_imports(modules: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """Yields each module that a worker cannot import, with `absent` or `broken`, and the error."""
    ended = subprocess.run(
        [sys.executable, "-P", "-c", _LOAD, *modules],
        cwd="/",
        env={name: os.environ[name] for name in WORKER_VARIABLES if name in os.environ},
        capture_output=True,
        check=False,
    )
    lines = (line.partition(" ") for line in ended.stdout.decode(errors="replace").splitlines())
    results = {module: result for module, _, result in lines}

    for index, module in enumerate(modules):
        if module not in results:
            yield module, "broken", f"its import ended Python with status {ended.returncode}"
            yield from _failed_imports(modules[index + 1 :])
            return
        state, _, error = results[module].partition(" ")
        if state != "loaded":
            yield module, state, error
