"""The API's JSON for people: names are text, and nothing is lost or guessed."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorepo.rpc.common.api_json import documents_in, from_document, from_text, to_document, to_text
from quorepo.rpc.common.methods import all_methods
from quorepo.v1 import cluster_pb2, errors_pb2, operation_pb2, ref_pb2

PIECES = ["\ufffd".encode(), b"x", b"ff", b"e9", b"\xff", b"\xef\xbf", b"\xed\xb3\xbf", b"\\"]
Commit = operation_pb2.CommitFilesRequest


@given(st.lists(st.sampled_from(PIECES) | st.binary(max_size=3)).map(b"".join))
def test_arbitrary_bytes_round_trip_through_valid_unicode(name):
    assert from_text(to_text(name).encode().decode()) == name


@pytest.mark.parametrize("name", ["größe", "a\\xff", "100%ff", "\ufffd", "\ufffdab"])
def test_utf8_is_shown_as_it_is(name):
    assert to_text(name.encode()) == name


def filled(message, depth=0):
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is None:
            plain = {field.TYPE_STRING: "x", field.TYPE_BYTES: b"\xffx", field.TYPE_BOOL: True}
            one = plain.get(field.type, 1)
            value.append(one) if field.is_repeated else setattr(message, field.name, one)
        elif field.message_type.GetOptions().map_entry:
            filled(value[field.message_type.fields_by_name["key"].default_value], depth + 1)
        elif depth < 4 and field.message_type.name != "Any":
            filled(value.add() if field.is_repeated else value, depth + 1)
    return message


def test_every_message_of_the_api_survives_the_round_trip():
    for kind in {kind for method in all_methods() for kind in (method.request, method.response)}:
        message = filled(kind())
        (document,) = documents_in(json.dumps(to_document(message), ensure_ascii=False).encode())
        assert from_document(kind, document) == message


def test_bytes_in_error_details_are_rendered_as_text():
    error = ref_pb2.BatchError()
    error.details.add().Pack(errors_pb2.ReferenceMismatch(mismatches=[{"name": b"refs/heads/a"}]))
    assert to_document(error)["details"][0]["mismatches"][0]["name"] == "refs/heads/a"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_json_with_crlf_bom_utf16_or_utf32_is_read(encoding):
    assert documents_in('{"a": "ü"}\r\n{\r\n}\r\n'.encode(encoding)) == [{"a": "ü"}, {}]


def test_camel_case_and_alternative_value_spellings_are_accepted():
    given = {"action": {"kind": "move", "previousPath": "a\udcff", "content": "_w\n", "mode": None}}
    action = {"kind": "KIND_MOVE", "previous_path": b"a\xff", "content": b"\xff"}
    assert from_document(Commit, given) == Commit(action=action)
    given = {"request_id": "00000000-0000-0000-0000-000000000001"}
    assert from_document(cluster_pb2.DrainNodeRequest, given).request_id == bytes(15) + b"\1"


@pytest.mark.parametrize(
    ("source", "words"),
    [
        (b'{"action": {"content": "hello, world"}}', "action.content must be base64"),
        (b'{"action": {"path": "caf\xe9"}}', "not UTF-8 at byte 24"),
        (b'{"action": {"path": "\\ud800"}}', "path has a lone surrogate"),
        (b'{"action": {"path": 1}}', "path must be a JSON string"),
        (b'{"action": {"paht": "a"}}', r"no field 'paht' \(did you mean path\?"),
        (b'{"action": {"kind": "crate"}}', "kind must be one of KIND_CREATE, "),
        (b'{"action": {"mode": "rw"}}', "mode"),
        (b'{"action": {"path": "a", "path": "b"}}', "'path' is given twice"),
        (b'{"action": {"previous_path": "a", "previousPath": "b"}}', "given twice"),
        (b'{"action": {}, "chunk": ""}', "oneof"),
        (b'{"header": {"actions": {}}}', "actions must be a JSON array"),
        (b'{"header": "a"}', "header must be a JSON object"),
        (b"{path: a}", "not JSON: .* line 1 column 2"),
        (b"[" * 100_000, "nested too deeply"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_json_input_is_refused_with_its_cause(source, words):
    with pytest.raises(ValueError, match=words):
        from_document(Commit, *documents_in(source))
