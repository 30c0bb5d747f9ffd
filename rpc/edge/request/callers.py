"""Tracks for whom a task works: a client's request, or the node itself.

The node's own work is not authorized, so it must be declared: with `as_node`, `node_context` or
`Origin.of_node`. A task that has no caller fails when it opens a repository or makes a command.
"""

import contextlib
import contextvars
from collections.abc import Iterator
from typing import Final


class Caller:
    """The party for which work is done: a `RequestContext`, or `NODE_ITSELF`."""

    __slots__ = ()


NODE_ITSELF: Final = Caller()  # it needs no rights, and no rule or quota applies to it

task_caller: contextvars.ContextVar[Caller | None] = contextvars.ContextVar("caller", default=None)


class MissingCaller(RuntimeError):
    """Raised when code that needs authorization runs without a caller, which is a bug.

    It is no `QuorepoError`, so that no handler takes it for a refusal.
    """


def current_caller() -> Caller:
    """Returns the caller of the running task. Raises MissingCaller."""
    caller = task_caller.get()
    if caller is None:
        raise MissingCaller("this task runs neither in a RequestContext nor under as_node()")
    return caller


@contextlib.contextmanager
def as_node() -> Iterator[None]:
    """Makes the node itself the caller of the block, and of the tasks that the block starts."""
    with task_caller.set(NODE_ITSELF):
        yield


def node_context() -> contextvars.Context:
    """Returns a context for a task of the node itself, which inherits nothing from a request."""
    context = contextvars.Context()
    context.run(task_caller.set, NODE_ITSELF)
    return context
