"""`object-info` returns the attributes that were asked for, of the objects that are visible."""

import pytest
from support.repositories.packing import object_id
from support.repositories.small_histories import SmallHistory

from quorepo.storage.git.protocol.fetch_request import ObjectInfoRequest
from quorepo.storage.git.protocol.object_info import object_info_answer, visible_infos
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.packs.packfile import BLOB


def test_a_hidden_object_gets_the_answer_of_a_missing_one(tmp_path):
    small = SmallHistory(tmp_path)
    small.commit({"a": b"shown", "b": b"hidden"})
    shown, hidden, missing = (object_id(BLOB, one) for one in (b"shown", b"hidden", b"missing"))

    infos = visible_infos(small.packs, [shown, hidden, missing], {shown, missing})
    assert infos == [(5, BLOB), None, None]


@pytest.mark.parametrize(
    ("names", "values"),
    [([], b""), (["size"], b" 17"), (["type"], b" blob"), (["size", "type"], b" 17 blob")],
)
def test_only_the_requested_attributes_are_returned(names, values):
    request = ObjectInfoRequest((b"\x11" * 20, b"\x22" * 20), **dict.fromkeys(names, True))
    lines = [*map(str.encode, names), b"1" * 40 + values, b"2" * 40 + b" "]

    assert object_info_answer(request, [(17, BLOB), None]) == b"".join(map(encode, lines)) + FLUSH


def test_a_request_without_objects_gets_an_empty_answer():
    assert object_info_answer(ObjectInfoRequest(size=True, type=True), []) == FLUSH
