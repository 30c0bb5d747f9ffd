"""Passes the warnings in a response's headers and trailers to `ClientOptions.on_warning`."""

from collections.abc import Callable
from typing import Any

from quorepo.rpc.common.methods import WARNING_HEADER

OnWarning = Callable[[str], None]


def pass_warning(headers: Any, on_warning: OnWarning) -> None:
    """Calls `on_warning` with each server warning in a gRPC response's headers or trailers."""
    for key, value in headers or ():
        if key == WARNING_HEADER:
            on_warning(value)


async def unary_answer(stub: Any, sent: Any, on_warning: OnWarning | None, **options: Any) -> Any:
    """Makes a unary gRPC call, reports its warnings to `on_warning`, and returns its response.

    Raises RpcError.
    """
    call = stub(sent, **options)
    answer = await call
    if on_warning:
        pass_warning(await call.initial_metadata(), on_warning)
        pass_warning(await call.trailing_metadata(), on_warning)
    return answer


def unary_answer_sync(stub: Any, sent: Any, on_warning: OnWarning | None, **options: Any) -> Any:
    """Makes a blocking unary gRPC call, reports its warnings, and returns its response."""
    if not on_warning:
        return stub(sent, **options)
    answer, call = stub.with_call(sent, **options)
    pass_warning(call.initial_metadata(), on_warning)
    pass_warning(call.trailing_metadata(), on_warning)
    return answer
