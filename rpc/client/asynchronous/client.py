"""`Client`, the entry point to all methods of the API."""

import importlib
import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Self

from google.protobuf.message import Message

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.transport import Transport
from quorepo.rpc.client.literals import Consistency
from quorepo.rpc.client.options import ClientOptions, make_options
from quorepo.rpc.client.session import Session

if TYPE_CHECKING:
    from quorepo.rpc.client.asynchronous.access import Access
    from quorepo.rpc.client.asynchronous.audit import Audit
    from quorepo.rpc.client.asynchronous.backup import Backup
    from quorepo.rpc.client.asynchronous.blobs import Blobs
    from quorepo.rpc.client.asynchronous.callbacks import Callbacks
    from quorepo.rpc.client.asynchronous.cluster import Cluster
    from quorepo.rpc.client.asynchronous.commits import Commits
    from quorepo.rpc.client.asynchronous.diffs import Diffs
    from quorepo.rpc.client.asynchronous.events import Events
    from quorepo.rpc.client.asynchronous.imports import Imports
    from quorepo.rpc.client.asynchronous.lfs import Lfs
    from quorepo.rpc.client.asynchronous.mirrors import Mirrors
    from quorepo.rpc.client.asynchronous.observation import Observation
    from quorepo.rpc.client.asynchronous.operations import Operations
    from quorepo.rpc.client.asynchronous.refs import Refs
    from quorepo.rpc.client.asynchronous.repositories import Repositories
    from quorepo.rpc.client.asynchronous.rules import Rules
    from quorepo.rpc.client.asynchronous.tags import Tags
    from quorepo.rpc.client.asynchronous.tier import Tier
    from quorepo.rpc.client.asynchronous.transfers import Transfers
    from quorepo.rpc.client.asynchronous.users import Users
    from quorepo.rpc.client.asynchronous.webhooks import Webhooks


class _Group:
    """A group of calls, such as `client.refs`, which is imported at its first use.

    Importing all groups would take a short script longer than importing gRPC.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, client: Client | None, owner: type) -> Any:
        if client is None:
            return self
        module = importlib.import_module(f"{__package__}.{self._name}")
        group = getattr(module, self._name.capitalize())(client._calls)
        return vars(client).setdefault(self._name, group)


_group: Any = _Group  # type checkers go by each attribute's annotation


class Client:
    """A client of the gRPC API. Use as a context manager; may be shared. See docs/clients.md."""

    repositories: Repositories = _group()
    refs: Refs = _group()
    commits: Commits = _group()
    tags: Tags = _group()
    blobs: Blobs = _group()
    lfs: Lfs = _group()
    diffs: Diffs = _group()
    operations: Operations = _group()
    imports: Imports = _group()
    transfers: Transfers = _group()
    events: Events = _group()
    rules: Rules = _group()
    users: Users = _group()
    callbacks: Callbacks = _group()
    mirrors: Mirrors = _group()
    webhooks: Webhooks = _group()
    access: Access = _group()
    audit: Audit = _group()
    backup: Backup = _group()
    tier: Tier = _group()
    cluster: Cluster = _group()
    observation: Observation = _group()

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        timeout_s: float = 30.0,
        attempt_timeout_s: float = 10.0,
        consistency: Consistency = "linearizable",
    ) -> None:
        """Creates a client. It does not connect yet.

        Args:
            endpoints: HOST:PORT of the nodes' gRPC API, ideally of all nodes; default:
                QUOREPO_ENDPOINT, else 127.0.0.1:7421.
            token: the access token; default: QUOREPO_TOKEN.
            token_file: a file with the token instead, read for each call.
            ca_file: CA certificates: use TLS; default: QUOREPO_CA_FILE. Needed off loopback.
            timeout_s: of a call with all its attempts; some calls take one of their own.
            attempt_timeout_s: how long the client waits for a silent node before it tries another,
                unless the call may take long and the node is alive.
            consistency: of reads that name none. "linearizable" shows every acknowledged write,
                "session" what this client has written or seen, and "local" what the node has.

        Raises:
            InvalidArgument: nothing was tried.
        """
        options = make_options(
            endpoints, token, token_file, ca_file, timeout_s, attempt_timeout_s, consistency
        )
        self._wire(options)

    @classmethod
    def with_options(cls, options: ClientOptions) -> Self:
        """Creates a client from a ClientOptions, for quorepo's own commands.

        It checks nothing, and takes nothing from the environment.
        """
        client = cls.__new__(cls)
        client._wire(options)
        return client

    def _wire(self, options: ClientOptions) -> None:
        session = Session(options.consistency)
        self._transport = Transport(options, session)
        self._calls = Calls(self._transport, session)

    def call(
        self,
        request: Message | Iterable[Message],
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Makes any call of the API. The class of the request, from `quorepo.v1`, names the method.

        An empty `request_id` or `consistency` is filled in, on a copy. Failover, retries and errors
        are those of the typed methods.

        Args:
            request: for a method that takes a stream, all its messages.
            consistency: of a read whose request does not say.
            timeout_s: of all attempts together; default: the method's, else the client's.

        Returns:
            The response, or an iterator of them if the method answers with a stream. The asyncio
            client returns an awaitable or an async iterator.

        Raises:
            ApiError: `OutcomeUnknown` has an empty `request_id` if the method takes none.
        """
        return self._calls.call(request, consistency, timeout_s)

    async def serves(self) -> bool:
        """Returns whether any endpoint's node passes its health check.

        It does not wait for one, and needs no token.
        """
        return await self._transport.serves()

    async def close(self) -> None:
        """Closes all connections; the client may be used again."""
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
