"""Finds out why clients would refuse the TLS certificate of a server port: its chain, names or key.

This is a diagnosis, and grants no trust. A verifier cannot replace it, because the node often lacks
the root CA that its clients have.
"""

import contextlib
import dataclasses
import datetime
import ipaddress
import warnings
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.utils import CryptographyDeprecationWarning
from cryptography.x509.oid import (
    AuthorityInformationAccessOID,
    ExtendedKeyUsageOID,
    NameOID,
    PublicKeyAlgorithmOID,
)

# `cryptography` parses lazily, and is stricter than the TLS libraries that serve a certificate.
PARSE_ERRORS = (
    ValueError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
_PEM_END = b"-----END CERTIFICATE-----"
# The CA/Browser Forum's policies. Its rules forbid a root to sign a server's certificate.
_PUBLIC_POLICIES = "2.23.140.1."
_NAMES_SHOWN_MAX = 5
_USE_FULL_CHAIN = "put the certificate and then its intermediate CAs into the file (fullchain.pem)"
_COMPLETE_OR_TRUST = (
    f"{_USE_FULL_CHAIN}; if that issuer is a root, add it to the listener's ca_file"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Defect:
    """A problem with a TLS certificate, and how to fix it. `what` follows the words "the
    certificate".
    """

    what: str
    next_step: str
    is_evident: bool = False  # else it depends on what the clients trust and which name they use


class Authorities:
    """The certificate authorities that a node trusts (the system's, the cluster's and those of
    `ca_file`), indexed by name.
    """

    def __init__(self, pem: bytes, cluster_pem: bytes = b"", system_pem: bytes = b"") -> None:
        """`pem` is the listener's `ca_file`."""
        configured = _parse_bundle(pem)
        self.of_cluster = _parse_bundle(cluster_pem)
        self.of_others = configured | _parse_bundle(system_pem)
        self.has_system_cas = bool(system_pem.strip())
        self.has_listener_ca = bool(configured - self.of_cluster)

        self._by_name: dict[str, list[x509.Certificate]] = {}
        for one in [*self.of_others, *self.of_cluster]:
            self._by_name.setdefault(_comparable(one.subject), []).append(one)

    def issuers_of(self, certificate: x509.Certificate) -> list[x509.Certificate]:
        """Returns the known CAs that have signed a certificate."""
        return _issuers(certificate, self._by_name.get(_comparable(certificate.issuer), []))

    def roots_of(self, certificate: x509.Certificate) -> list[x509.Certificate]:
        """Returns the issuers of a certificate that clients already trust, so that a server need
        not send them.
        """
        issuers = self.issuers_of(certificate)
        return [one for one in issuers if one in self.of_cluster or _is_root(one)]


class Chain:
    """The certificates of a file, linked from the server's towards a root as a client would.

    The constructor and all methods can raise PARSE_ERRORS.
    """

    def __init__(
        self, sent: Sequence[x509.Certificate], known: Authorities, now: datetime.datetime
    ) -> None:
        self._sent = list(dict.fromkeys(sent))
        self._known = known
        self._now = now
        self._leaf = sent[0]
        self._path = [self._leaf]  # without the root, unless the leaf has signed itself
        self._root: x509.Certificate | None = None
        self._link()

    def _link(self) -> None:
        while True:
            last = self._path[-1]
            sent = _issuers(last, self._sent)
            roots = [*self._known.roots_of(last), *filter(_is_root, sent)]
            candidates = roots + [one for one in sent if one not in self._path]
            if not candidates:
                return

            # A valid root ends the search, so an expired cross-signature above it does no harm.
            best = max(
                candidates,
                key=lambda one: (self._is_valid(one), one in roots, one.not_valid_after_utc),
            )
            if best in roots:
                self._root = best
                return
            self._path.append(best)

    @property
    def expires_at(self) -> datetime.datetime:
        """When the first of the certificate and its intermediate CAs expires."""
        return min(one.not_valid_after_utc for one in self._path)

    @property
    def has_known_ca(self) -> bool:
        """Whether the certificate chain leads to a CA of the system, or of the port's `ca_file`
        setting.
        """
        issuers = [issuer for one in self._path for issuer in self._known.issuers_of(one)]
        return any(one in self._known.of_others for one in [self._leaf, *issuers])

    @property
    def lacks_known_root(self) -> bool:
        """Whether the certificate chain includes no root certificate, and leads to no CA that the
        node trusts.
        """
        return self._root is None and not self.has_known_ca

    @property
    def ca_name(self) -> str:
        """The name of the CA that clients must trust."""
        return self._path[-1].issuer.rfc4514_string()

    def has_ca_of(self, other: Chain) -> bool:
        """Returns whether this certificate chain and `other` lead to the same CA, judging only by
        the certificates that they contain.
        """
        if _issuers(other._path[-1], self._path):  # ours only continues further
            return True
        if self._root is not None and any(_issuers(one, [self._root]) for one in other._path):
            return True
        if other._root is not None:
            return any(_issuers(one, [other._root]) for one in self._path)
        if self._root is not None:
            return False

        key_ids = {_issuer_key_id(chain._path[-1]) for chain in (self, other)} - {None}
        return self.ca_name == other.ca_name and len(key_ids) < 2

    def defects(self, earlier: Sequence[Chain] = ()) -> Iterator[Defect]:
        """Yields what is wrong with the certificate chain, such as an expired, missing or misplaced
        certificate. The port's `earlier` chains show what is missing.
        """
        for one in dict.fromkeys([*self._path, self._root or self._leaf]):
            if not self._is_valid(one):
                # Clients use their own copy of a root, which may have been extended.
                step = "get the current certificate and chain from its issuer"
                yield Defect(self._describe_dates(one), step, is_evident=one in self._path)

        if self._root is None:
            yield from self._missing_issuer(earlier)

        if self._sent[: len(self._path)] != self._path:
            step = "begin with the server's certificate, and follow each one with its issuer"
            yield Defect("has its chain in the wrong order, which some clients refuse", step)

    def _missing_issuer(self, earlier: Sequence[Chain]) -> Iterator[Defect]:
        is_alone = len(self._path) == 1
        is_known = bool(self._known.issuers_of(self._path[-1]))
        has_wrong_chain = is_alone and len(self._sent) > 1 and not is_known
        # A public chain may need several intermediates. Only the system's roots show where it ends.
        is_public = _is_public(self._leaf) and (is_alone or self._known.has_system_cas)

        if has_wrong_chain or is_public or any(map(self._lacks_intermediate_of, earlier)):
            what = f"has an incomplete chain: it lacks the intermediate CA {self.ca_name!r}"
            step = _USE_FULL_CHAIN if is_alone else _COMPLETE_OR_TRUST
            yield Defect(what, step, is_evident=True)
        elif is_alone or is_known:
            yield Defect(
                f"may have an incomplete chain: its issuer {self.ca_name!r} is neither in the file "
                "nor a root CA that this node knows",
                _COMPLETE_OR_TRUST,
            )

    def _lacks_intermediate_of(self, earlier: Chain) -> bool:
        """Returns whether an earlier chain shows that our last issuer is an intermediate CA."""
        intermediates = earlier._path[1:]
        last = self._path[-1]
        if not intermediates:
            return False
        if last != self._leaf:
            # Unless the root is known, what was dropped may be the root's own cross-signature.
            return earlier._root is not None and bool(_issuers(last, intermediates))
        if _issuers(last, intermediates) or self._known.issuers_of(last):
            return True

        # A CA may use another of its intermediates for each renewal.
        return _links_to_issuer(last) and _organization(last) == _organization(earlier._leaf)

    def _is_valid(self, one: x509.Certificate) -> bool:
        return one.not_valid_before_utc <= self._now < one.not_valid_after_utc

    def _describe_dates(self, one: x509.Certificate) -> str:
        dates = f"expired on {one.not_valid_after_utc:%Y-%m-%d}"
        if self._now < one.not_valid_before_utc:
            dates = f"is not valid before {one.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        if one == self._leaf:
            return dates
        return f"has the CA {one.subject.rfc4514_string()!r} in its chain, which {dates}"


# ---- keys and names


def key_defects(leaf: x509.Certificate, *, is_grpc: bool) -> Iterator[Defect]:
    """Yields the reasons why a server cannot use the certificate's key."""
    uses = _extension(leaf, x509.ExtendedKeyUsage)
    if uses and ExtendedKeyUsageOID.SERVER_AUTH not in uses:
        step = "get a certificate with the extended key usage serverAuth"
        yield Defect("is not for servers", step, is_evident=True)

    if is_grpc and (kind := _key_type(leaf)) not in ("RSA", "P-256", "P-384"):
        step = "get a certificate with an RSA, P-256 or P-384 key"
        yield Defect(f"has the key type {kind}, which gRPC cannot use", step, is_evident=True)


def _key_type(leaf: x509.Certificate) -> str:
    if isinstance(key := leaf.public_key(), ec.EllipticCurvePublicKey):
        curve = key.curve
        return f"P-{curve.key_size}" if curve.name == f"secp{curve.key_size}r1" else curve.name
    if leaf.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSASSA_PSS:
        return "RSA-PSS"
    return type(key).__name__.removesuffix("PublicKey")


def names_of(leaf: x509.Certificate) -> list[str]:
    """Returns the host names and IP addresses that a certificate is issued for. As for git and
    gRPC, the common name is only a fallback.
    """
    names = _extension(leaf, x509.SubjectAlternativeName) or []
    hosts = [str(one.value) for one in names if isinstance(one, x509.DNSName | x509.IPAddress)]
    common_names = leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return hosts or [str(one.value) for one in common_names]


def uncovered(leaf: x509.Certificate, hosts: Iterable[str]) -> list[str]:
    """Returns the hosts that a certificate is not valid for (RFC 9525, section 6)."""
    names = {name.lower() for name in names_of(leaf)}
    return [host for host in dict.fromkeys(hosts) if not names & _matching_names(host)]


def _matching_names(host: str) -> set[str]:
    with contextlib.suppress(ValueError):
        return {str(ipaddress.ip_address(host))}

    name = host.lower().removesuffix(".")
    with contextlib.suppress(UnicodeError):  # a common name can be any text
        name = name.encode("idna").decode()
    return {host.lower(), name, f"*.{name.partition('.')[2]}"}


def listed(names: Sequence[str]) -> str:
    """Formats the first few names for a message."""
    more = len(names) - _NAMES_SHOWN_MAX
    shown = ", ".join(map(repr, names[:_NAMES_SHOWN_MAX])) or "no name"
    return f"{shown} and {more} more" if more > 0 else shown


# ---- X.509


def _parse_bundle(pem: bytes) -> set[x509.Certificate]:
    """Returns the readable certificates. Systems have old roots that violate RFC 5280."""
    found = set()
    with warnings.catch_warnings(action="ignore", category=CryptographyDeprecationWarning):
        for block in pem.split(_PEM_END)[:-1]:
            with contextlib.suppress(*PARSE_ERRORS):
                certificate = x509.load_pem_x509_certificate(block + _PEM_END)
                if _comparable(certificate.subject):
                    found.add(certificate)
    return found


def _issuers(
    certificate: x509.Certificate, candidates: Iterable[x509.Certificate]
) -> list[x509.Certificate]:
    return [one for one in candidates if _has_signed(one, certificate)]


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    if _comparable(issuer.subject) != _comparable(certificate.issuer):
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except ValueError, TypeError, UnsupportedAlgorithm:
        # An old root's SHA-1, or a name in another encoding. Clients accept both.
        own = _extension(issuer, x509.SubjectKeyIdentifier)
        return own is None or _issuer_key_id(certificate) in (None, own.digest)
    return True


def _is_root(certificate: x509.Certificate) -> bool:
    return _has_signed(certificate, certificate)


def _is_public(leaf: x509.Certificate) -> bool:
    policies = _extension(leaf, x509.CertificatePolicies) or []
    return any(one.policy_identifier.dotted_string.startswith(_PUBLIC_POLICIES) for one in policies)


def _links_to_issuer(leaf: x509.Certificate) -> bool:
    links = _extension(leaf, x509.AuthorityInformationAccess) or []
    return any(one.access_method == AuthorityInformationAccessOID.CA_ISSUERS for one in links)


def _organization(leaf: x509.Certificate) -> object:
    return leaf.issuer.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)


def _issuer_key_id(certificate: x509.Certificate) -> bytes | None:
    extension = _extension(certificate, x509.AuthorityKeyIdentifier)
    return None if extension is None else extension.key_identifier


def _comparable(name: x509.Name) -> str:
    return name.rfc4514_string().casefold()


def _extension(certificate: x509.Certificate, kind: type[x509.ExtensionType]) -> Any:
    return next((one.value for one in certificate.extensions if one.oid == kind.oid), None)
