"""The OpenAPI document of the API over HTTP, in protobuf's canonical JSON."""

from collections.abc import Iterable
from typing import Any

from quorepo.rpc.common.methods import PACKAGE, Method

_TEXT = {"type": "string"}
_DETAIL = {
    "type": "object",
    "properties": {"type": _TEXT, "value": _TEXT, "debug": {"type": "object"}},
}
_ERROR = {
    "type": "object",
    "properties": {"code": _TEXT, "message": _TEXT, "details": {"type": "array", "items": _DETAIL}},
}


def document(methods: Iterable[Method]) -> dict[str, Any]:
    """Builds the API's OpenAPI 3.1 document. A stream is described by one of its messages."""
    schemas: dict[str, Any] = {"Error": _ERROR}
    paths = {}
    for method in methods:
        call = method.descriptor
        kind = "application/x-ndjson" if call.server_streaming else "application/json"
        sent = {"application/json": {"schema": _message(call.input_type, schemas)}}
        answer = {kind: {"schema": _message(call.output_type, schemas)}}
        error = {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}}
        operation = {
            "operationId": method.name.replace("/", "_"),
            "tags": [call.containing_service.name],
            "requestBody": {"required": True, "content": sent},
            "responses": {
                "200": {"description": "The answer.", "content": answer},
                "default": {"description": "An error.", "content": error},
            },
        }
        paths[method.path] = {"post": operation}
    bearer = {"bearer": {"type": "http", "scheme": "bearer"}}
    return {
        "openapi": "3.1.0",
        "info": {"title": "quorepo", "version": "v1"},
        "security": [{"bearer": []}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": bearer},
    }


def _message(message: Any, schemas: dict[str, Any]) -> dict[str, Any]:
    name = message.full_name
    if name.removeprefix("google.protobuf.") in ("Timestamp", "Duration", "FieldMask"):
        return _TEXT
    if message.file.package != PACKAGE:
        return {"type": "object"}
    if name not in schemas:
        schemas[name] = {"type": "object"}  # first, since a message may contain itself
        schemas[name]["properties"] = {f.json_name: _field(f, schemas) for f in message.fields}
    return {"$ref": f"#/components/schemas/{name}"}


def _field(field: Any, schemas: dict[str, Any]) -> dict[str, Any]:
    one: dict[str, Any]
    if (message := field.message_type) is not None:
        if message.GetOptions().map_entry:
            values = _field(message.fields_by_name["value"], schemas)
            return {"type": "object", "additionalProperties": values}
        one = _message(message, schemas)
    elif field.enum_type is not None:
        one = _TEXT | {"enum": [value.name for value in field.enum_type.values]}
    elif field.type == field.TYPE_BYTES:
        one = _TEXT | {"contentEncoding": "base64"}
    elif field.cpp_type in (field.CPPTYPE_INT32, field.CPPTYPE_UINT32):
        one = {"type": "integer"}
    elif field.cpp_type in (field.CPPTYPE_DOUBLE, field.CPPTYPE_FLOAT):
        one = {"type": "number"}
    else:  # 64-bit numbers are strings too
        one = {"type": "boolean"} if field.type == field.TYPE_BOOL else _TEXT
    return {"type": "array", "items": one} if field.is_repeated else one
