"""quorepo: Git storage that survives losing a machine.

`quorepo.Client` and `quorepo.aio.Client` talk to a cluster (docs/clients.md); `quorepo.errors` is
what they raise and `quorepo.types` what they return. They are imported when they are used.

The packages `quorepo.cluster`, `quorepo.storage` and `quorepo.rpc` are the top-level folders of the
project, linked in here; `quorepo.v1` holds the generated stubs of the public API.
"""

import importlib
from typing import TYPE_CHECKING, Any

from quorepo.version import __version__ as __version__

if TYPE_CHECKING:
    from quorepo import aio as aio
    from quorepo import errors as errors
    from quorepo import types as types
    from quorepo.rpc.client.synchronous.client import Client as Client
    from quorepo.rpc.client.synchronous.listing import Listing as Listing

_MODULES = ("aio", "errors", "types")


def __getattr__(name: str) -> Any:
    if name == "Client":
        return importlib.import_module("quorepo.rpc.client.synchronous.client").Client
    if name == "Listing":
        return importlib.import_module("quorepo.rpc.client.synchronous.listing").Listing
    if name in _MODULES:
        return importlib.import_module(f"quorepo.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return ["Client", "Listing", *_MODULES, *(name for name in globals() if name.startswith("__"))]
