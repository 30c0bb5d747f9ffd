"""The client for asyncio: `quorepo.aio.Client` (docs/clients.md)."""

from quorepo.rpc.client.asynchronous.client import Client
from quorepo.rpc.client.asynchronous.listing import Listing

__all__ = ["Client", "Listing"]
