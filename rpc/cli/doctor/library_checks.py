"""Checks that the optional compiled libraries are installed; some platforms have no wheels."""

from __future__ import annotations

import importlib
import shlex
import sys
from collections.abc import Iterator

from quorepo.rpc.cli.doctor.findings import Finding

_LIBRARIES = (  # module, package, what builds it, and the effect of its absence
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


def check_libraries() -> Iterator[Finding]:
    """Names each optional library that is missing or broken, and the feature that needs it."""
    # pip's cache may hold the broken build.
    pip = f"{shlex.quote(sys.executable)} -m pip install --force-reinstall --no-deps --no-cache-dir"
    for module, package, tools, effect in _LIBRARIES:
        try:
            importlib.import_module(module)
        except ImportError as error:
            # No warning: a site that does without the feature may run `doctor --strict`.
            yield Finding(
                15,
                "info",
                f"{effect}, because {package} cannot be loaded ({error})",
                f"install {tools} and Python's headers, run `(umask 022 && {pip} {package})`, "
                "and restart the node",
            )
