"""The TLS context of an HTTP server, whose certificate and client CAs change while it runs."""

import dataclasses
import ssl
from typing import Any

from quorepo.cluster.peer.certificates import load_pair
from quorepo.storage.errors import ConfigError


@dataclasses.dataclass(frozen=True, slots=True)
class ServerCredentials:
    """The TLS certificate chain, key and client CAs of a server port, as PEM."""

    chain_pem: bytes
    key_pem: bytes = dataclasses.field(repr=False)
    client_ca_pem: bytes | None = None  # None: clients need no certificate

    def context(self, section: str) -> ssl.SSLContext:
        """Returns a new server-side `SSLContext` with this certificate chain, key and client CAs.
        Raises ConfigError.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        load_pair(context, self.chain_pem, self.key_pem, section)

        if self.client_ca_pem is not None:
            context.verify_mode = ssl.CERT_REQUIRED
            try:
                context.load_verify_locations(cadata=self.client_ca_pem.decode())
            except ssl.SSLError as error:
                raise ConfigError(f"{section}.client_ca_file is not usable: {error}") from error
        return context


class SwitchingContext(ssl.SSLContext):
    """An `SSLContext` that hands each new connection to the replaceable context in `current`, so
    that certificates can change at run time.

    A switch in the SNI callback would keep the first context's sessions and ticket keys. A client
    could then resume its session after its CA was removed.
    """

    current: ssl.SSLContext | None = None  # without one, handshakes fail

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """Starts TLS on a new connection with the most recently loaded certificate (`current`)."""
        if self.current is None:
            return super().wrap_bio(*arguments, **options)
        return self.current.wrap_bio(*arguments, **options)
