"""A fetch request and the result of its negotiation, independent of the protocol version.

Owns the two values that travel between the edge and its worker processes. Knows no wire format.
"""

import enum
from dataclasses import dataclass

from quorepo.storage.git.protocol.filters import ObjectFilter

# git's INFINITE_DEPTH: `git fetch --unshallow` asks for this depth.
INFINITE_DEPTH = 0x7FFFFFFF


class MultiAck(enum.Enum):
    """The `multi_ack` mode of a protocol v0 fetch, which decides how the server acknowledges `have`
    lines.
    """

    NONE = "none"
    CONTINUE = "multi_ack"
    DETAILED = "multi_ack_detailed"


@dataclass(frozen=True)
class LsRefsRequest:
    """The v2 command `ls-refs`. No prefixes means all refs."""

    prefixes: tuple[bytes, ...] = ()
    symrefs: bool = False
    peel: bool = False
    unborn: bool = False


@dataclass(frozen=True)
class ObjectInfoRequest:
    """The v2 command `object-info`, which asks for the sizes and types of objects."""

    oids: tuple[bytes, ...] = ()
    size: bool = False
    type: bool = False


@dataclass(frozen=True)
class BundleUriRequest:
    """The v2 command `bundle-uri`, which asks for the URLs of bundles that speed up a clone."""


@dataclass(frozen=True)
class FetchRequest:
    """One fetch request of any protocol version. Object ids are raw; `wants` and `haves` keep
    their order.

    `negotiates` is False for a v0 request that ends after its wants: it is answered with the
    shallow lines alone. `side_band` is the size of a whole packet in bytes, 0 for a client
    without side-band, and `sideband_all` says that every line of a v2 answer is framed, not the
    pack alone.

    `want_refs` are full names of refs that the client wants, whatever they point to by now;
    `upload_pack.resolve_wanted_refs` turns them into `wants` and into `wanted_refs`, which the
    answer names. Only the edge reads `want_refs` and `wanted_refs`.
    """

    version: int
    wants: tuple[bytes, ...]
    haves: tuple[bytes, ...] = ()
    done: bool = False
    negotiates: bool = True
    client_shallow: tuple[bytes, ...] = ()
    depth: int = 0
    deepen_since: int | None = None
    deepen_not: tuple[bytes, ...] = ()
    deepen_relative: bool = False
    filter: ObjectFilter | None = None
    multi_ack: MultiAck = MultiAck.NONE
    no_done: bool = False
    wait_for_done: bool = False
    ofs_delta: bool = False
    thin_pack: bool = False
    include_tag: bool = False
    no_progress: bool = False
    side_band: int = 0
    agent: str = ""
    session_id: str = ""
    sideband_all: bool = False
    want_refs: tuple[bytes, ...] = ()
    wanted_refs: tuple[tuple[bytes, bytes], ...] = ()

    @property
    def deepens(self) -> bool:
        """Whether the request has `deepen`, `deepen-since` or `deepen-not`."""
        return bool(self.depth or self.deepen_since is not None or self.deepen_not)


V2Request = LsRefsRequest | FetchRequest | ObjectInfoRequest | BundleUriRequest


@dataclass(frozen=True)
class Negotiation:
    """The result of a fetch negotiation: the common commits and the shallow boundary.

    `common` are the haves that this repository holds, in the order of the request; `ready` says
    that every want reaches one of them, so that more haves would not make the pack smaller.
    `shallow` are the commits whose parents the client will not get and does not yet know to be
    missing; `unshallow` those of its shallow commits whose parents it gets now.
    """

    common: tuple[bytes, ...] = ()
    ready: bool = False
    shallow: tuple[bytes, ...] = ()
    unshallow: tuple[bytes, ...] = ()
