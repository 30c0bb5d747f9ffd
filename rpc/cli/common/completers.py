"""Shell completion of repository paths, node names and the names of saved cluster connections.

A completion that needs the cluster asks it under a short deadline and stays silent when it gets no
answer: a shell must not hang or print errors at a TAB.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.options import resolve_settings

if TYPE_CHECKING:
    from quorepo import Client

_TIMEOUT_S = 1.0
_NAMES_MAX = 200


def complete_context(
    _context: click.Context, _parameter: click.Parameter, incomplete: str
) -> list[str]:
    """Returns the names of the saved cluster connections that begin with `incomplete`."""
    from quorepo.rpc.cli.common.context_file import load_contexts

    try:
        names = sorted(load_contexts().contexts)
    except Failure:
        return []
    return [name for name in names if name.startswith(incomplete)]


def complete_repository(
    context: click.Context, _parameter: click.Parameter, incomplete: str
) -> list[str]:
    """Returns the repository paths that begin with `incomplete`."""

    def ask(client: Client) -> list[str]:
        from quorepo.v1 import repository_pb2

        request = repository_pb2.ListRepositoriesRequest(
            path_prefix=incomplete, page_size=_NAMES_MAX
        )
        answer = client.call(request)
        return [repository.path for repository in answer.repositories]

    return _ask(context, ask)


def complete_node(
    context: click.Context, _parameter: click.Parameter, incomplete: str
) -> list[str]:
    """Returns the node names that begin with `incomplete`."""

    def ask(client: Client) -> list[str]:
        names = (node.name for node in client.cluster.status().nodes)
        return [name for name in names if name.startswith(incomplete)]

    return _ask(context, ask)


def _ask(context: click.Context, query: Callable[[Client], list[str]]) -> list[str]:
    given = {**context.find_root().params}
    given.update({key: value for key, value in context.params.items() if value})
    try:
        with api_client(resolve_settings(given, timeout_s=_TIMEOUT_S)) as client:
            return query(client)
    except Failure:
        return []
