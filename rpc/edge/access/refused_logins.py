"""Logs refused logins, with a rate limit for each client address.

It counts the lines that it leaves out. Any client can cause any number of refusals, and must not
fill a disk that way.
"""

import asyncio
import ipaddress
import logging
from collections.abc import Callable
from typing import Final

from quorepo.rpc.edge.access.credential_expiry import RENEW_KEY, credential_name
from quorepo.rpc.edge.access.signed_tokens import RefusedToken
from quorepo.rpc.edge.request.rights import Proof
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

WINDOW_S: Final = 60.0
LINES_MAX: Final = 5  # of one address in a window
ADDRESSES_MAX: Final = 200  # with a window of their own; all others share one
WRONG_CREDENTIAL: Final = "wrong credential"
_OTHERS: Final = "others"
_IPV6_PREFIX: Final = 64  # one customer has all addresses of it
_PATH_CHARACTERS_MAX: Final = 200


class RefusedCredential(RefusedToken):
    """Raised when a token or key is refused whose user is known, so that the audit can name it.

    The client does not learn whose it is.
    """

    def __init__(self, message: str, *, user: str, token_id: str, next_step: str = "") -> None:
        super().__init__(message, next_step=next_step, actor=user)
        self.user = user
        self.token_id = token_id


class ExpiredCredential(RefusedCredential):
    """Raised when a known user's token or key has expired."""

    def __init__(self, user: str, proof: Proof, token_id: str) -> None:
        next_step = RENEW_KEY if proof.kind == "key" else "get a new token"
        message = "the credential has expired"
        super().__init__(message, user=user, token_id=token_id, next_step=next_step)
        self.credential = credential_name(proof)
        if proof.kind != "signed":
            self.why += f" ({self.credential})"


class RefusedLogins:
    """Logs refused logins, with a rate limit for each client address.

    Each edge has one instance, which lives in its event loop.
    """

    def __init__(
        self,
        window_s: float = WINDOW_S,
        on_each: Callable[[str, str, str, str, str, str], None] = lambda *_: None,
    ) -> None:
        """`on_each` gets the arguments of every `report`."""
        self._on_each = on_each
        self._window_s = window_s
        self._counts: dict[str, int] = {}  # of the addresses with a window that is open

    def report(
        self,
        via: str,
        client: str,
        path: str = "",
        why: str = WRONG_CREDENTIAL,
        user: str = "",
        token_id: str = "",
    ) -> None:
        """Counts a refused login, and logs it at a limited rate. `why` must not quote what the
        client sent, unless an issuer has signed it."""
        self._on_each(via, client, path, why, user, token_id)
        network = network_of(client)
        if network not in self._counts and len(self._counts) >= ADDRESSES_MAX:
            network = _OTHERS
        count = self._counts.get(network, 0) + 1
        self._counts[network] = count
        if count == 1:
            asyncio.get_running_loop().call_later(self._window_s, self._close, network)
        if count <= LINES_MAX:
            log.info(
                "login refused",
                extra=fields(via=via, client=client, path=path[:_PATH_CHARACTERS_MAX], why=why),
            )

    def report_error(
        self, via: str, client: str, path: str, error: Exception, has_credential: bool = True
    ) -> None:
        """Counts and logs a login that failed with `error`, and names the credential's owner if
        known.
        """
        why = WRONG_CREDENTIAL if has_credential else "no credential"
        if isinstance(error, RefusedToken):
            why = error.why
        if isinstance(error, RefusedCredential):
            self.report(via, client, path, why, error.user, error.token_id)
        else:
            self.report(via, client, path, why)

    def _close(self, network: str) -> None:
        left_out = self._counts.pop(network) - LINES_MAX
        if left_out > 0:
            log.info(
                "more logins refused",
                extra=fields(client=network, left_out=left_out, seconds=self._window_s),
            )


def network_of(client: str) -> str:
    """Returns the key under which a client's refused logins are rate-limited: its IPv4 address, or
    its IPv6 network.
    """
    if ":" not in client:
        return client
    try:
        address = ipaddress.IPv6Address(client.partition("%")[0])
    except ValueError:
        return client
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((address, _IPV6_PREFIX), strict=False))
