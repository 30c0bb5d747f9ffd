"""How the connection of a response without a length ends."""

import socket
import struct

import pytest
from aiohttp.test_utils import make_mocked_request

from quorepo.rpc.edge.request.http_streams import reset_unless_completed, stream_refusal


class Connection:
    """A request with its transport and writer, whose socket is never connected."""

    def __init__(self, unconnected):
        self.transport = self.writer = self
        self.secure = False
        self.extra = {"socket": unconnected}
        self.unsent_bytes, self.buffer_limit = 9, None
        self.is_aborted = self.leaves_in_drain = False

    def get_extra_info(self, name, default=None):
        return self.extra.get(name, default)

    def get_write_buffer_size(self):
        return self.unsent_bytes

    def set_write_buffer_limits(self, high=None):
        if self.is_closing():
            raise RuntimeError("the transport is closed")
        self.buffer_limit = high

    async def drain(self):
        if self.leaves_in_drain:
            self.close()
        elif self.buffer_limit == 0:
            self.unsent_bytes = 0

    def close(self):
        self.extra["socket"].close()

    def is_closing(self):
        return self.extra["socket"].fileno() < 0

    def abort(self):
        self.is_aborted = True

    def resets_on_close(self):
        linger = self.extra["socket"].getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8)
        return struct.unpack("ii", linger) == (1, 0)


@pytest.fixture
def connection():
    with socket.socket() as unconnected:
        yield Connection(unconnected)


@pytest.mark.parametrize("is_http_1_0", [True, False])
def test_stream_is_refused_if_a_fronts_client_speaks_http_1_0(connection, is_http_1_0):
    connection.extra["is_http_1_0"] = is_http_1_0
    request = make_mocked_request("GET", "/", transport=connection)
    assert ("use HTTP/1.1" in stream_refusal(request)) == is_http_1_0


@pytest.mark.parametrize(("has_tls", "unsent_bytes"), [(False, 0), (True, 9)])
async def test_completed_stream_closes_in_order_and_is_flushed_first_unless_it_has_tls(
    connection, has_tls, unsent_bytes
):
    connection.secure = has_tls
    async with reset_unless_completed(connection):
        assert connection.resets_on_close()

    assert (connection.resets_on_close(), connection.is_aborted) == (False, False)
    assert (connection.unsent_bytes, connection.buffer_limit) == (unsent_bytes, None)


async def test_failed_stream_resets_its_connection(connection):
    with pytest.raises(EOFError):
        async with reset_unless_completed(connection):
            raise EOFError
    assert (connection.resets_on_close(), connection.is_aborted) == (True, True)


async def test_failed_stream_keeps_its_error_if_the_client_has_left(connection):
    connection.transport = None
    with pytest.raises(EOFError):
        async with reset_unless_completed(connection):
            raise EOFError


@pytest.mark.parametrize("how", ["lost", "closing", "during the flush"])
async def test_completed_stream_is_no_error_if_the_client_leaves(connection, how):
    async with reset_unless_completed(connection):
        if how == "lost":
            connection.transport = None
        elif how == "closing":
            connection.close()
        else:
            connection.leaves_in_drain = True
    assert not connection.is_aborted
