"""A request goes to a method name that only nodes serve which know its options."""

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from quorepo.rpc.common.methods import all_methods
from quorepo.rpc.common.option_levels import has_levels, newest_option, paths_up_to
from quorepo.v1 import options_pb2


@pytest.fixture(scope="module")
def request_type():
    file = descriptor_pb2.FileDescriptorProto(name="new.proto", syntax="proto3")
    message = file.message_type.add(name="Request")
    for number, (name, level) in enumerate({"old": 0, "new": 13, "newer": 14}.items(), 1):
        field = message.field.add(name=name, number=number, type="TYPE_BOOL")
        field.options.Extensions[options_pb2.level] = level
    entry = message.nested_type.add(name="NamedEntry", options={"map_entry": True})
    entry.field.add(name="key", number=1, type="TYPE_STRING")
    entry.field.add(name="value", number=2, type_name=".Request")
    message.field.add(name="one", number=4, type_name=".Request")
    message.field.add(name="many", number=5, type_name=".Request", label="LABEL_REPEATED")
    message.field.add(name="named", number=6, type_name="NamedEntry", label="LABEL_REPEATED")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Request"))


@pytest.mark.parametrize(
    ("fields", "newest"),
    [
        ({"old": True, "new": False, "one": {}}, (0, "")),
        ({"new": True}, (13, "new")),
        ({"new": True, "one": {"one": {"newer": True}}}, (14, "newer")),
        ({"many": [{}, {"new": True}]}, (13, "new")),
        ({"named": {"a": {"new": True}}}, (13, "new")),
    ],
)
def test_request_needs_the_feature_level_of_its_newest_set_field_at_any_depth(
    request_type, fields, newest
):
    assert newest_option(request_type(**fields)) == newest


def test_node_serves_versioned_rpc_method_names_only_up_to_its_feature_level():
    assert paths_up_to("/S/Get", 14) == ["/S/Get", "/S/GetAtLevel13", "/S/GetAtLevel14"]


def test_only_the_header_message_of_a_client_stream_has_fields_with_a_feature_level():
    """Clients choose the name before they have seen the later messages."""
    streams = [one.descriptor for one in all_methods() if one.descriptor.client_streaming]
    later = [one for stream in streams for one in stream.input_type.fields if one.name != "header"]
    assert later
    for field in later:
        assert not field.GetOptions().HasExtension(options_pb2.level), field.full_name
        assert not (field.message_type and has_levels(field.message_type)), field.full_name
