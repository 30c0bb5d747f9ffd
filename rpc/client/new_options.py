"""Explains which field of a request an older node refused; see `rpc/common/option_levels.py`."""

import contextlib
from collections.abc import Iterator

from google.protobuf.message import Message

from quorepo.rpc.client.errors import ApiError, node_too_old
from quorepo.rpc.common.option_levels import newest_option


@contextlib.contextmanager
def explaining_refusal(header: Message) -> Iterator[None]:
    """Rewords a NODE_TOO_OLD error in the `with` body, so that it names the field of the request
    `header` that the node's release does not support.
    """
    try:
        yield
    except ApiError as error:
        level, name = newest_option(header)
        if level and error.reason == "NODE_TOO_OLD":
            what = f"the option {name} needs a node of level {level}"
            raise node_too_old(what, error.conclusion, error.request_id) from error
        raise
