"""Converts the API's messages to and from JSON, with names as text instead of base64.

A `bytes` field with the option `is_text` is a JSON string; other `bytes` are base64. A byte that is
not UTF-8 is written as U+FFFD, `x` and two hex digits. That form is valid Unicode, so it survives
`jq` and a shell, which would replace a lone surrogate.
"""

import base64
import binascii
import difflib
import json
import re
import uuid
from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf import descriptor_pool, json_format
from google.protobuf.message import Message
from google.rpc import error_details_pb2  # noqa: F401  the details of a batch's errors

from quorepo.storage.text_files import UndecodableText, decode_text
from quorepo.v1 import errors_pb2, options_pb2  # noqa: F401  the same

# A real U+FFFD that would read as an escape is written as its three bytes.
_NEEDS_ESCAPE = re.compile("[\udc80-\udcff]|\ufffd(?=x[89a-f][0-9a-f])")
_ESCAPE = re.compile("\ufffdx([89a-f][0-9a-f])")
_BLANKS = re.compile(r"[ \t\r\n]*")
_UUID_CHARACTERS = 36
_ZONE = re.compile(r"([+-])(\d\d?):(\d\d?)\s*$")
_SIGNATURE = "quorepo.v1.Signature"
_ANY = "google.protobuf.Any"


def to_text(data: bytes) -> str:
    """Decodes bytes as UTF-8, and escapes invalid bytes reversibly.

    Two different values never give the same text.
    """

    def escaped(found: re.Match[str]) -> str:
        return "".join(f"\ufffdx{byte:02x}" for byte in found[0].encode(errors="surrogateescape"))

    return _NEEDS_ESCAPE.sub(escaped, data.decode(errors="surrogateescape"))


def from_text(text: str) -> bytes:
    """Encodes a text as UTF-8, and turns the escapes of invalid bytes back into those bytes.

    This is the inverse of `to_text`. It also takes Python's U+DC80 to U+DCFF, as arguments have
    them.

    Raises:
        UnicodeEncodeError: the text has another lone surrogate.
    """
    raw = _ESCAPE.sub(lambda found: chr(0xDC00 + int(found[1], 16)), text)
    return raw.encode(errors="surrogateescape")


def is_text(field: Any) -> bool:
    """Returns whether a `bytes` field is shown as text instead of base64."""
    return bool(field.GetOptions().Extensions[options_pb2.is_text])


def to_document(message: Message) -> dict[str, Any]:
    """Converts a message to a dict with the protos' field names, including default values."""
    document = json_format.MessageToDict(
        message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True
    )
    return _with_texts(message.DESCRIPTOR, document)


def _with_texts(descriptor: Any, document: dict[str, Any]) -> dict[str, Any]:
    if descriptor.full_name == _ANY and document:
        name = document["@type"].rpartition("/")[2]
        descriptor = descriptor_pool.Default().FindMessageTypeByName(name)
    shown = {"@type": document["@type"]} if "@type" in document else {}
    for field in descriptor.fields:
        if field.name in document:
            shown[field.name] = _each(field, document[field.name], "", _shown)
    return shown


def _each(field: Any, value: Any, json_path: str, convert: Callable[[Any, Any, str], Any]) -> Any:
    """Converts the value of a field, or each value of a list or a map."""
    if value is None:
        return None
    if not field.is_repeated:
        return convert(field, value, json_path)
    if field.message_type is None or not field.message_type.GetOptions().map_entry:
        if not isinstance(value, list):
            raise ValueError(f"{json_path} must be a JSON array")
        return [convert(field, one, f"{json_path}[{number}]") for number, one in enumerate(value)]
    if not isinstance(value, dict):
        raise ValueError(f"{json_path} must be a JSON object")
    inner = field.message_type.fields_by_name["value"]
    return {key: convert(inner, one, f"{json_path}.{key}") for key, one in value.items()}


def _shown(field: Any, value: Any, _json_path: str) -> Any:
    if field.type == field.TYPE_BYTES and is_text(field):
        return to_text(base64.b64decode(value))
    if isinstance(value, dict):
        return _with_texts(field.message_type, value)
    return value


def documents_in(source: bytes | str) -> list[Any]:
    """Parses a sequence of concatenated JSON values, and returns them as a list.

    Bytes are decoded by `decode_text`.

    Raises:
        ValueError: names the field and never quotes a value, which may be a secret.
    """
    if isinstance(source, bytes):
        try:
            source = decode_text(source)
        except UndecodableText as error:
            raise ValueError(f"the JSON {error}") from None
    text, documents = source.removeprefix("\ufeff"), []
    decoder, position = json.JSONDecoder(object_pairs_hook=_reject_duplicate_keys), 0
    while (position := _BLANKS.match(text, position).end()) < len(text):  # type: ignore[union-attr]
        try:
            document, position = decoder.raw_decode(text, position)
        except json.JSONDecodeError as error:
            raise ValueError(f"the request is not JSON: {error}") from None
        except RecursionError:
            raise ValueError("the JSON is nested too deeply") from None
        documents.append(document)
    return documents


def _reject_duplicate_keys(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for key, value in pairs:
        if key in document:
            raise ValueError(f"the field {key!r} is given twice")
        document[key] = value
    return document


def from_document(kind: Any, document: Any) -> Any:
    """Converts a JSON value to a message of the class `kind`.

    Fields may be spelled `page_size` or `pageSize`, and values of enumerations `KIND_CREATE` or
    `create`.

    Raises:
        ValueError: names the field.
    """
    standard = _standard(kind.DESCRIPTOR, document, kind.DESCRIPTOR.name)
    try:
        return json_format.ParseDict(standard, kind())
    except json_format.ParseError as error:
        raise ValueError(str(error).rstrip(".")) from None


def _standard(descriptor: Any, document: Any, json_path: str) -> dict[str, Any]:
    """The document in protobuf's own mapping."""
    if not isinstance(document, dict):
        raise ValueError(f"{json_path} must be a JSON object")
    fields = {name: field for field in descriptor.fields for name in (field.name, field.json_name)}
    pairs = []
    for key, value in document.items():
        if key not in fields:
            known = [field.name for field in descriptor.fields]
            nearest = difflib.get_close_matches(key.lower(), known, n=1)
            hint = (
                f"did you mean {nearest[0]}?" if nearest else f"it has {', '.join(known) or 'none'}"
            )
            raise ValueError(f"{json_path} has no field {key!r} ({hint})")
        field = fields[key]
        pairs.append((field.name, _each(field, value, f"{json_path}.{key}", _standard_value)))
    standard = _reject_duplicate_keys(pairs)
    fill_utc_offset(descriptor, standard)
    return standard


def fill_utc_offset(descriptor: Any, document: dict[str, Any]) -> None:
    """Fills a missing `utc_offset_minutes` in the JSON of a commit's author or committer from the
    time zone of its `time`, which protobuf would drop.
    """
    if descriptor.full_name != _SIGNATURE or not isinstance(time := document.get("time"), str):
        return
    key = "utcOffsetMinutes" if "utcOffsetMinutes" in document else "utc_offset_minutes"
    if document.get(key) is None and (zone := _ZONE.search(time)):
        minutes = 60 * int(zone[2]) + int(zone[3])
        document[key] = -minutes if zone[1] == "-" else minutes


def _standard_value(field: Any, value: Any, json_path: str) -> Any:
    if field.type == field.TYPE_BYTES:
        return base64.urlsafe_b64encode(_bytes(field, value, json_path)).decode()
    if field.enum_type is not None and not (isinstance(value, int) and not isinstance(value, bool)):
        return _enum_name(field.enum_type, value, json_path)
    if field.message_type is not None and field.message_type.file.package != "google.protobuf":
        return _standard(field.message_type, value, json_path)
    return value


def _bytes(field: Any, value: Any, json_path: str) -> bytes:
    """Decodes a bytes field strictly. protobuf would skip what is not base64, and keep garbage."""
    if not isinstance(value, str):
        raise ValueError(f"{json_path} must be a JSON string")
    if is_text(field):
        try:
            return from_text(value)
        except UnicodeEncodeError:
            raise ValueError(
                f"{json_path} has a lone surrogate, which stands for no byte"
            ) from None
    try:
        if field.name == "request_id" and len(value) == _UUID_CHARACTERS:  # as errors name it
            return uuid.UUID(value).bytes
        plain = re.sub(r"[\r\n]", "", value).rstrip("=").replace("-", "+").replace("_", "/")
        return base64.b64decode(plain + "=" * (-len(plain) % 4), validate=True)
    except binascii.Error, ValueError:
        form = "a UUID" if field.name == "request_id" else "base64"
        raise ValueError(f"{json_path} must be {form}") from None


def _enum_name(enum: Any, value: Any, json_path: str) -> str:
    names: list[str] = [one.name for one in enum.values]
    word = str(value).upper().replace("-", "_").replace(".", "_")
    for name in (word, names[0].removesuffix("UNSPECIFIED") + word):
        if name in names:
            return name
    raise ValueError(f"{json_path} must be one of {', '.join(names[1:])}")
