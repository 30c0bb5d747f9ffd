"""Loads pygit2, which is slow. Other modules take it from here, and only when they need it.

Its import hands Python's default CAs to libgit2, and raises if the host has none, or if
SSL_CERT_FILE is empty or in DER. We never connect with libgit2, so it is told of a folder without
certificates instead. The environment, and all other callers of `ssl`, keep the host's CAs.
"""

import os
import ssl
import sys

__all__ = ["pygit2"]

_host_paths = ssl.get_default_verify_paths


def _verify_paths() -> ssl.DefaultVerifyPaths:
    """Returns paths without any CA to pygit2, and the host's to a thread that asks meanwhile."""
    if sys._getframe(1).f_globals.get("__package__") == "pygit2":
        return _host_paths()._replace(cafile=None, capath=os.devnull)  # type: ignore[arg-type]
    return _host_paths()


ssl.get_default_verify_paths = _verify_paths
try:
    import pygit2
finally:
    ssl.get_default_verify_paths = _host_paths
