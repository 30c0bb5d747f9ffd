"""`quorepo api`: calls any method of the gRPC API, with JSON for the request and the response.

It finds the methods in the protobuf descriptors, so a new method needs no change here.
"""

import difflib
import os
import re
import sys
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, note, print_json, print_table, print_yaml, say

if TYPE_CHECKING:
    from quorepo.rpc.common.methods import Method


def _complete_method(
    _context: click.Context, _parameter: click.Parameter, incomplete: str
) -> list[str]:
    from quorepo.rpc.common.methods import all_methods

    names = (name for method in all_methods() for name in (method.descriptor.name, method.name))
    return sorted(name for name in names if name.lower().startswith(incomplete.lower()))


@click.command("api")
@click.argument("name", metavar="[METHOD]", required=False, shell_complete=_complete_method)
@click.argument("source", metavar="[JSON]", required=False)
@click.option("--describe", is_flag=True, help="Show the method's fields instead of calling it.")
@click.option(
    "--request-id", type=click.UUID, help="Retry an earlier change; it is applied only once."
)
@common_options
def command(
    name: str | None,
    source: str | None,
    describe: bool,
    request_id: uuid.UUID | None,
    settings: Settings,
) -> None:
    """Call any method of the gRPC API; without METHOD, list the methods.

    METHOD is GetRef or RefService/GetRef, case-insensitive. JSON is the request (default: {}),
    @FILE, or - for standard input, which keeps a secret out of the arguments. A method that takes a
    stream takes several JSON objects.

    The response is JSON, or YAML with -o yaml; a stream has one JSON line for each message. Names,
    paths and messages are text; content, digests and cursors are base64. Without --timeout a long
    call uses its method's default. No call asks for confirmation. The exit code is 7 if items of a
    batch failed.

    \b
    Examples:
      quorepo api GetRef --describe
      quorepo api GetRef '{"repository": "team/app", "name": "refs/heads/main"}'
      quorepo api ImportRepository @import.json
    """
    from quorepo.rpc.common.methods import all_methods

    if name is None:
        _list(all_methods(), settings.output)
        return
    method = find_method(name, all_methods())
    if describe:
        _describe(method, settings.output)
        return
    messages = _messages(method, source)
    if request_id is not None:
        _set_request_id(method, messages[0], request_id)
    _call(method, messages, settings)


def find_method(name: str, methods: Sequence[Method]) -> Method:
    """Returns the method that a name stands for, ignoring case, `-` and `_`. Raises Failure."""

    def key(text: str) -> str:
        return re.sub(r"[-_]|service(?=/)", "", text.lower().replace(".", "/"))

    wanted = key(name.strip()).removeprefix("/").removeprefix("quorepo/v1/")
    found = [
        method for method in methods if wanted in (key(method.name), key(method.descriptor.name))
    ]
    if len(found) == 1:
        return found[0]
    if found:
        choices = " or ".join(method.name for method in found)
        raise _wrong_usage(f"{name!r} is ambiguous", f"name the service too: {choices}")
    by_key = {key(method.descriptor.name): method.name for method in methods}
    nearest = difflib.get_close_matches(wanted.rpartition("/")[2], by_key, n=1)
    hint = f" (did you mean {by_key[nearest[0]]}?)" if nearest else ""
    raise _wrong_usage(f"no method {name!r}{hint}", "`quorepo api` lists the methods")


def _wrong_usage(cause: str, next_step: str) -> Failure:
    return Failure(f"{cause}; nothing was tried", next_step=next_step, exit_code=EXIT_USAGE)


# ---- the call


def _messages(method: Method, source: str | None) -> list[Any]:
    from quorepo.rpc.common.api_json import documents_in, from_document

    try:
        documents = [{}] if source is None else documents_in(_read(source))
        if method.descriptor.client_streaming and len(documents) == 1:
            documents = documents[0] if isinstance(documents[0], list) else documents
        if not documents:  # an empty pipe: the command before it has failed, most likely
            raise ValueError("the request is empty (an empty request is written {})")
        return [from_document(method.request, document) for document in documents]
    except ValueError as error:
        raise _wrong_usage(str(error), f"quorepo api {method.name} --describe") from error


def _read(source: str) -> bytes | str:
    if source in ("-", "@-", "@"):  # grpcurl's spelling is the last
        return sys.stdin.buffer.read()
    if not source.startswith("@"):
        return source
    try:
        return Path(source[1:]).expanduser().read_bytes()
    except OSError as error:
        cause = f"cannot read {source[1:]!r}: {error.strerror}"
        raise _wrong_usage(cause, "give the JSON itself, @FILE, or - for standard input") from error


def _set_request_id(method: Method, first: Any, request_id: uuid.UUID) -> None:
    from quorepo.rpc.client.requests import first_request, header_of

    request = first_request(header_of(first))
    if not (method.changes and hasattr(request, "request_id")):
        raise _wrong_usage(f"this {method.name} has no request id", "leave --request-id out")
    value = str(request_id) if isinstance(request.request_id, str) else request_id.bytes
    if request.request_id and value not in (request.request_id, request.request_id.lower()):
        raise _wrong_usage("the JSON has a different request_id", "give the id only once")
    request.request_id = value


def _call(method: Method, messages: list[Any], settings: Settings) -> None:
    from quorepo.errors import ApiError
    from quorepo.rpc.common.api_json import to_document

    origin = click.get_current_context().get_parameter_source("timeout_s")
    timeout_s = None if origin is click.core.ParameterSource.DEFAULT else settings.timeout_s
    is_stream = method.descriptor.server_streaming
    failed_count = 0
    try:
        with api_client(settings) as client:
            answer = client.call(messages, timeout_s=timeout_s)
            for message in answer if is_stream else [answer]:
                failed_count += _failed_items(message)
                _print(to_document(message), settings.output, is_stream=is_stream)
    except BrokenPipeError:  # the reader has enough; click's exit code 1 would deny a change
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except Failure as failure:
        if not isinstance(error := failure.__cause__, ApiError):
            raise
        text = failure.message if method.changes else failure.read_message
        cause = f"{error.reason}: {text}"  # scripts look for the reason, which is stable
        raise Failure(cause, next_step=failure.next_step, exit_code=failure.exit_code) from error

    if failed_count:
        note(f"{failed_count} of the items failed; see their `error`")
        click.get_current_context().exit(EXIT_PARTLY)


def _failed_items(response: Any) -> int:
    """Counts the items that have an error, if the response is that of a batch."""
    items = getattr(response, "items", ())
    return sum(hasattr(item, "error") and item.HasField("error") for item in items)


def _print(document: Any, output: str, *, is_stream: bool) -> None:
    if output != "yaml":
        print_json(document, indent=None if is_stream else 2)
        return
    if is_stream:
        say("---")
    print_yaml(document)


# ---- the list, and one method's fields


def _facts(method: Method) -> dict[str, Any]:
    return {
        "method": method.name,
        "changes": method.changes,
        "quick": method.quick,
        "request_is_stream": method.descriptor.client_streaming,
        "response_is_stream": method.descriptor.server_streaming,
    }


def _words(method: Method) -> str:
    words = ["changes" if method.changes else "reads"]
    words += ["takes a stream"] * method.descriptor.client_streaming
    words += ["answers with a stream"] * method.descriptor.server_streaming
    return ", ".join(words)


def _list(methods: Sequence[Method], output: str) -> None:
    def lines() -> None:
        width = max(len(method.name) for method in methods)
        for method in methods:
            say(f"{method.name:{width}}  {_words(method)}")

    emit([_facts(method) for method in methods], output, lines)


def _describe(method: Method, output: str) -> None:
    request = dict(_fields(method.descriptor.input_type))
    response = dict(_fields(method.descriptor.output_type))

    def tables() -> None:
        say(f"{method.name}: {_words(method)}. docs/api-reference.md explains the fields.\n")
        print_table("Request", ("field", "type"), list(request.items()))
        print_table("Response", ("field", "type"), list(response.items()))

    emit({**_facts(method), "request": request, "response": response}, output, tables)


def _fields(
    message: Any, prefix: str = "", outer: tuple[Any, ...] = ()
) -> Iterator[tuple[str, str]]:
    """The path and the JSON type of each field, inner ones included."""
    for field in message.fields:
        path, inner = prefix + field.name + "[]" * field.is_repeated, field.message_type
        group = field.containing_oneof
        choice = f" (one of `{group.name}`)" if group and len(group.fields) > 1 else ""
        yield path, _type_of(field) + choice
        if inner and inner.file.package == message.file.package and inner not in outer:
            yield from _fields(inner, f"{path}.", (*outer, message))


def _type_of(field: Any) -> str:
    from quorepo.rpc.common.api_json import is_text

    if field.enum_type is not None:
        return " | ".join(value.name for value in field.enum_type.values[1:])
    if field.message_type is not None:
        return "time (RFC 3339)" if field.message_type.name == "Timestamp" else "object"
    if field.type == field.TYPE_BYTES and field.name != "request_id":
        return "text" if is_text(field) else "base64"
    if field.type in (field.TYPE_STRING, field.TYPE_BYTES):
        return "text"
    return "boolean" if field.type == field.TYPE_BOOL else "number"
