"""A fetch that a full cache passes to its forge keeps the client's filter and depth."""

import pytest

from quorepo.rpc.features.imports.source_client import Remote
from quorepo.rpc.features.mirrors.pass_through import _encoded
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.git.protocol.filters import parse_filter
from quorepo.storage.objectformat import ObjectFormat

OID = b"\x11" * 20
WANT = b"want " + b"11" * 20


def sent(offered, version=2, **fields):
    """Returns the options and the wants for a forge of protocol 2 that offers these features."""
    forge = Remote("", {b"version 2": b"", b"fetch": offered}, ObjectFormat.SHA1, is_moved=False)
    _, options, wants, _ = _encoded(forge, FetchRequest(version, (OID,), **fields), done=True)
    return options, wants


@pytest.mark.parametrize(
    "spec",
    [b"blob:none", b"blob:limit=10", b"tree:0", b"object:type=tag", b"combine:blob:none+tree:2"],
)
def test_filter_goes_only_to_a_forge_that_offers_filters(spec):
    assert sent(b"filter", filter=parse_filter(spec))[1] == [WANT, b"filter " + spec]
    assert sent(b"shallow", filter=parse_filter(spec))[1] == [WANT]


@pytest.mark.parametrize("version", [0, 2])
def test_shallow_since_needs_a_capability_only_in_protocol_0(version):
    options, wants = sent(b"shallow", version, deepen_since=0)
    assert wants == [WANT, b"deepen-since 0"]
    assert (b"deepen-since" in options) == (version == 0)
