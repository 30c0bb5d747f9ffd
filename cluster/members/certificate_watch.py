"""Renews and reloads a running node's peer certificate, and reports its expiry.

Open connections outlive an expired certificate, so without this a cluster would look healthy until
a node restarts.
"""

import asyncio
import contextlib
import datetime
import logging
from collections.abc import Callable, Iterator

from cryptography import x509
from prometheus_client import Gauge

from quorepo.cluster.members.cluster_record import ClusterRecord
from quorepo.cluster.members.enrolment import TlsFiles, renew_if_due
from quorepo.cluster.peer.certificates import (
    AUTHORITY_WARNING,
    Credentials,
    load_credentials,
    signer_of,
)
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.changed_files import CHECK_INTERVAL_S, file_stamps
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.external_calls import call_external
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


def certificate_report(
    use: str, certificate: x509.Certificate, *, unusable: bool = False, renewal_fails: bool = False
) -> core_pb2.CoreCertificate:
    """Describes a certificate for the cluster's status."""
    return core_pb2.CoreCertificate(
        use=use,
        begins_s=int(certificate.not_valid_before_utc.timestamp()),
        expires_s=int(certificate.not_valid_after_utc.timestamp()),
        unusable=unusable,
        renewal_fails=renewal_fails,
    )


class CertificateWatch:
    """Watches the files of [cluster.tls], and passes new credentials to its `subscribers`.

    Runs in the core's event loop.
    """

    def __init__(
        self,
        files: TlsFiles,
        credentials: Credentials,
        seconds_left: Gauge,
        record: ClusterRecord | None = None,
        now: Callable[[], datetime.datetime] = lambda: datetime.datetime.now(datetime.UTC),
    ) -> None:
        self.subscribers: list[Callable[[Credentials], None]] = []
        self._files = files
        self._record = record
        self._now = now
        self._stamps: tuple[object, ...] = ()  # of the files that were loaded last
        self._load_error = self._renewal_error = ""
        self._warned_on: datetime.date | None = None
        self._use(credentials)
        seconds_left.set_function(lambda: (self.credentials.expires_at - now()).total_seconds())

    async def run(self) -> None:
        """Checks every few seconds, forever, whether the node's certificate must be renewed or
        reloaded.

        A timer for the renewal's date would miss a stepped clock.
        """
        while True:
            try:
                await self.refresh()
            except Unavailable as error:
                log.warning("certificate not checked", extra=fields(error=str(error)))
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def refresh(self) -> None:
        """Renews the certificate if that is due, and reloads the files if they have changed."""
        credentials = await call_external("the files of [cluster.tls]", self._renew_and_load)
        if credentials != self.credentials:
            self._use(credentials)
            expires_at = f"{credentials.expires_at:%Y-%m-%dT%H:%M:%SZ}"
            log.info("certificate changed", extra=fields(listener="peer", expires_at=expires_at))
        self._warn_daily()

    def reports(self) -> Iterator[core_pb2.CoreCertificate]:
        """Yields status reports on the node's certificate, its CA, and the copy of the CA that is
        kept outside the nodes' disks (`ClusterRecord`).
        """
        yield certificate_report(
            "node",
            self._certificate,
            unusable=bool(self._load_error),
            renewal_fails=bool(self._renewal_error),
        )
        yield certificate_report("CA", self._authority)
        if self._record is not None:
            with contextlib.suppress(ValueError):  # the record is empty, or was not read yet
                copies = x509.load_pem_x509_certificates(self._record.ca_pem)
                yield certificate_report("record", max(copies, key=lambda c: c.not_valid_after_utc))

    def _use(self, credentials: Credentials) -> None:
        certificate = x509.load_pem_x509_certificate(credentials.certificate_pem)
        authority = signer_of(certificate, x509.load_pem_x509_certificates(credentials.ca_pem))
        assert authority is not None, "checked when the credentials were loaded"
        self.credentials, self._certificate, self._authority = credentials, certificate, authority
        for subscriber in self.subscribers:
            subscriber(credentials)

    def _renew_and_load(self) -> Credentials:
        """Returns the credentials to use: those of the files, or else the previous ones. Blocks."""
        files, now = self._files, self._now()
        self._renewal_error = renew_if_due(files, now, self._renewal_error)
        stamps = file_stamps([files.ca, files.certificate, files.key])
        if stamps == self._stamps and not self._load_error:
            return self.credentials
        try:
            loaded = load_credentials(files.node, files.ca, files.certificate, files.key, now)
        except Exception as error:  # noqa: BLE001 - no mistake in a file may end the node
            if str(error) != self._load_error:
                self._load_error = str(error)
                log.error(
                    "the new certificate is not usable; keeping the previous one",
                    extra=fields(listener="peer", error=str(error)),
                )
            return self.credentials
        self._stamps, self._load_error = stamps, ""
        return loaded

    def _warn_daily(self) -> None:
        now, expires_at = self._now(), self.credentials.expires_at
        if expires_at - now >= self.credentials.warning_period:
            expires_at = self._authority.not_valid_after_utc
        left = expires_at - now
        if left < AUTHORITY_WARNING and self._warned_on != now.date():
            self._warned_on = now.date()
            log.log(
                logging.WARNING if now < expires_at else logging.ERROR,
                "the certificate of this node, or its CA, expires soon or has expired; "
                "`quorepo cluster health` says what to do",
                extra=fields(expires_at=f"{expires_at:%Y-%m-%dT%H:%M:%SZ}", days_left=left.days),
            )
