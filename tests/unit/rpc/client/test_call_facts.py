"""Every method and every `bytes` field of the API states its facts in its proto."""

import importlib

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool
from support.api.api_writes import PROTOS

from quorepo.rpc.common.methods import all_methods, described, method_for_request
from quorepo.v1 import options_pb2, ref_pb2

Options = descriptor_pb2.MethodOptions


def messages_below(messages):
    for message in messages:
        yield message
        yield from messages_below(message.nested_types)


def public_files():
    names = sorted(file.stem for file in PROTOS.glob("*.proto"))
    return [importlib.import_module(f"quorepo.v1.{name}_pb2").DESCRIPTOR for name in names]


def test_every_rpc_has_call_options_and_its_own_request_type():
    methods = all_methods()
    in_protos = sum(file.read_text().count("\n  rpc ") for file in PROTOS.glob("*.proto"))
    assert len(methods) == in_protos
    for method in methods:
        assert method_for_request(method.request()) == method


@pytest.mark.parametrize("left_out", ["effect", "quick", "idempotency_level"])
def test_rpc_without_a_required_call_option_is_refused(left_out):
    file = descriptor_pb2.FileDescriptorProto(name="new.proto", package="quorepo.v1")
    file.message_type.add(name="Nothing")
    service = file.service.add(name="NewService")
    options = service.method.add(name="New", input_type="Nothing", output_type="Nothing").options
    options.CopyFrom(method_for_request(ref_pb2.ListRefsRequest()).descriptor.GetOptions())
    facts = options.Extensions[options_pb2.call]
    (options if left_out == "idempotency_level" else facts).ClearField(left_out)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    with pytest.raises(ValueError, match=r"NewService\.New must state"):
        described(pool.FindMethodByName("quorepo.v1.NewService.New"))


def test_each_rpcs_idempotency_level_agrees_with_whether_it_writes_and_has_a_request_id():
    for method in all_methods():
        level = method.descriptor.GetOptions().idempotency_level
        fields = method.descriptor.input_type.fields_by_name
        if "header" in fields:
            fields = fields["header"].message_type.fields_by_name
        elif "request_id" in fields:
            assert method.changes, method.name
        if method.changes:
            assert level != Options.NO_SIDE_EFFECTS, method.name
            assert level == Options.IDEMPOTENT or "request_id" not in fields, method.name
        else:
            assert method.repeatable, method.name


def test_every_bytes_field_says_whether_it_is_text():
    undecided = [
        field.full_name
        for file in public_files()
        for message in messages_below(file.message_types_by_name.values())
        for field in message.fields
        if (field.type == field.TYPE_BYTES) != field.GetOptions().HasExtension(options_pb2.is_text)
    ]
    assert not undecided, "give each `bytes` field, and no other, [(is_text) = true] or false"


def test_every_proto_names_the_one_go_package():
    assert {file.GetOptions().go_package for file in public_files()} == {"quorepo/v1;quorepov1"}
