"""Translates a stateful fetch (protocol 0 or 1 over SSH) into the stateless requests of HTTP.

Over HTTP a client repeats its wants and haves in every request; over SSH it does not. So this
module repeats them, and drops from each answer what the client already got (upload-pack.c of git,
`stateless_rpc`).
"""

from collections.abc import Awaitable, Callable

from quorepo.rpc.common.git_over_ssh import DONE
from quorepo.rpc.edge.request.reply import Bytes, Reply
from quorepo.rpc.edge.ssh.ssh_client import Client
from quorepo.storage.git.protocol.pktline import FLUSH

_Answer = Callable[[bytes, Reply], Awaitable[object]]


async def serve_stateful(client: Client, reply: Reply, answer: _Answer) -> None:
    """Serves the negotiation and the pack of a protocol 0 or 1 fetch over SSH, after the ref
    advertisement, as a series of stateless requests. `answer(body, reply)` answers one request.

    Raises:
        InvalidArgument, Unavailable, ConnectionError
    """
    wants = await client.fetch_request()
    if wants in (b"", FLUSH):
        return
    deepens = _has_line(b"deepen", wants)
    sent_acks: set[bytes] = set()
    if deepens:  # the client waits to hear where its history will be cut off
        news = _NewAcksReply(reply, sent_acks, skips_section=False)
        await answer(wants, news)
        if news.is_refusal:
            return
    haves = b""
    while request := await client.fetch_request(or_done=True):
        is_done = request.endswith(DONE)
        haves += request[: -len(DONE if is_done else FLUSH)]
        body = wants + haves + (DONE if is_done else FLUSH)
        news = _NewAcksReply(reply, sent_acks, skips_section=deepens)
        await answer(body, news)
        if is_done or news.is_refusal:
            return


class _NewAcksReply:
    """A `Reply` that drops the leading ACK lines that the client got in an earlier round."""

    def __init__(self, reply: Reply, sent_acks: set[bytes], *, skips_section: bool) -> None:
        """With `skips_section`, drops the answer's leading shallow commits, sent before."""
        self._reply = reply
        self._sent_acks = sent_acks
        self._skips_section = skips_section
        self._begun = False
        self.is_refusal = False  # an ERR packet, which ends the conversation

    def announce(self, size: int) -> None:
        """Ignores the response's announced size, because SSH has no Content-Length."""

    async def write(self, data: Bytes) -> bool:
        if data and not self._begun:
            self._begun = True
            data = self._without_old(bytes(data))
        return await self._reply.write(data)

    async def write_last(self, data: Bytes) -> None:
        await self.write(data)

    def close_after(self) -> None:
        self._reply.close_after()

    def abort(self) -> None:
        self._reply.abort()

    def _without_old(self, data: bytes) -> bytes:
        position = 0
        self.is_refusal = _is(b"ERR ", data, position)
        if self._skips_section and not self.is_refusal:
            while data[position : position + 4] != FLUSH:
                position = _end(data, position)
            position += len(FLUSH)
        news = []
        while _is(b"ACK ", data, position):
            start, position = position, _end(data, position)
            line = data[start:position]
            if line not in self._sent_acks or line.endswith(b" ready\n"):
                news.append(line)
            self._sent_acks.add(line)
        return b"".join(news) + data[position:]


def _has_line(word: bytes, section: bytes) -> bool:
    """Returns whether the payload of any pkt-line in a well-formed section begins with `word`."""
    position = 0
    while position < len(section) and not _is(word, section, position):
        position = max(_end(section, position), position + len(FLUSH))
    return position < len(section)


def _is(word: bytes, data: bytes, position: int) -> bool:
    """Returns whether the payload of the pkt-line at `position` begins with `word`."""
    return data[position + 4 : position + 4 + len(word)] == word


def _end(data: bytes, position: int) -> int:
    return position + int(data[position : position + 4], 16)
