"""Decides whether a server port switches to a new TLS certificate from its files, and what it warns
of.
"""

import dataclasses
import datetime
from collections.abc import Iterator, Sequence

from cryptography import x509

from quorepo.rpc.edge.access.certificate_checks import (
    PARSE_ERRORS,
    Authorities,
    Chain,
    Defect,
    key_defects,
    listed,
    names_of,
    uncovered,
)

_Certificates = Sequence[x509.Certificate]
# Long enough to explain failing clients. A deliberate change must not degrade health forever.
_CHANGE_WARNING = datetime.timedelta(days=1)
_IF_DELIBERATE = "if that is deliberate, this warning ends after a day or a restart"


@dataclasses.dataclass(slots=True)
class Assessment:
    """What is wrong with a certificate, and until when its chain is valid."""

    expires_at: datetime.datetime
    defects: list[Defect] = dataclasses.field(default_factory=list)
    changes: list[Defect] = dataclasses.field(default_factory=list)  # that may lock clients out
    new_ca: str = ""  # its name, if it has changed
    # Not evident, because it may be a deliberate change of the CA. But no restart must hide it.
    misses_ca_file: Defect | None = None

    @property
    def evident(self) -> list[Defect]:
        """The certificate's defects that make ordinary TLS clients fail."""
        return [one for one in self.defects if one.is_evident]


@dataclasses.dataclass(eq=False, repr=False)
class CertificateChoice:
    """Decides whether a server port's new TLS certificate may replace the one in use, by comparing
    their defects.
    """

    host: str  # the name that clients use; empty: unknown
    is_grpc: bool
    has_ca_file: bool

    def __post_init__(self) -> None:
        self.known = Authorities(b"")
        self._served: _Certificates = ()
        self._baseline: _Certificates = ()  # the last one that was served without a warning
        self._changed_at = datetime.datetime.min.replace(tzinfo=datetime.UTC)

    def objections(self, offered: _Certificates, now: datetime.datetime) -> list[Defect]:
        """Returns the defects for which a new certificate must not replace the working one in
        use.
        """
        if not self._served or self._assess(self._served, now).evident:
            return []
        return self._assess(offered, now).evident

    def note_served(self, served: _Certificates, now: datetime.datetime) -> Assessment:
        """Records which TLS certificate the server port now presents, and returns its defects and
        expiry.
        """
        found = self._assess(served, now)
        if served != self._served:
            self._served = served
            self._changed_at = now

        if now - self._changed_at > _CHANGE_WARNING:
            found.changes.clear()
        if not found.evident and not found.changes:
            self._baseline = served
        return found

    def _assess(self, sent: _Certificates, now: datetime.datetime) -> Assessment:
        leaf = sent[0]
        found = Assessment(leaf.not_valid_after_utc)
        try:
            chain = Chain(sent, self.known, now)
            earlier = [Chain(one, self.known, now) for one in (self._baseline, self._served) if one]
            found.expires_at = chain.expires_at
            found.defects += chain.defects(earlier)
            found.defects += key_defects(leaf, is_grpc=self.is_grpc)
            found.defects += self._mismatches(leaf, chain, has_defects=bool(found.defects))
            if self.known.has_listener_ca and chain.lacks_known_root and not found.evident:
                found.misses_ca_file = _ca_file_mismatch(chain)

            if self._baseline and not found.evident:
                found.new_ca = "" if chain.has_ca_of(earlier[0]) else chain.ca_name
                found.changes += self._changes(leaf, "" if chain.has_known_ca else found.new_ca)
        except PARSE_ERRORS as error:
            step = "test it with: quorepo cluster check"
            found.defects.append(Defect(f"cannot be checked: {error}", step))
        return found

    def _mismatches(
        self, leaf: x509.Certificate, chain: Chain, *, has_defects: bool
    ) -> Iterator[Defect]:
        """Yields where a certificate contradicts the configuration."""
        if self.host and uncovered(leaf, [self.host]):
            yield Defect(
                f"is for {listed(names_of(leaf))}, and not for the advertised name {self.host!r}",
                "get one for that name or correct [advertise], unless a proxy terminates TLS",
            )
        if self.has_ca_file and not chain.has_known_ca and not has_defects:
            yield _ca_file_mismatch(chain)

    def _changes(self, leaf: x509.Certificate, unknown_ca: str) -> Iterator[Defect]:
        if lost := uncovered(leaf, names_of(self._baseline[0])):
            yield Defect(f"is no longer valid for {listed(lost)}", _IF_DELIBERATE)
        if unknown_ca:
            what = f"is now from another CA, {unknown_ca!r}, or lacks that intermediate"
            yield Defect(what, _IF_DELIBERATE)


def _ca_file_mismatch(chain: Chain) -> Defect:
    return Defect(
        f"has a chain that ends at {chain.ca_name!r}, which the listener's ca_file lacks",
        "complete the chain (fullchain.pem), or add its root CA to ca_file",
    )
