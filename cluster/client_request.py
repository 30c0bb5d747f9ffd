"""Finds the id of the client's request in a Raft command, for the log lines of all nodes."""

from google.protobuf.message import DecodeError

from quorepo.internal.v1 import log_pb2
from quorepo.storage.processes.logs import request_text


def client_request_id(command: log_pb2.Command) -> bytes:
    """Returns the id of the client's request that caused a command, or else the command's own."""
    return command.asked_as or command.request_id


def requests_in(payload: bytes) -> list[str]:
    """Returns the clients' request ids in a serialized command, as text for log lines.

    A command that does not parse gives one empty text.
    """
    try:
        command = log_pb2.Command.FromString(payload)
    except DecodeError:
        return [""]
    members = [member.command for member in command.shared_entry.members]
    return [request_text(client_request_id(one)) for one in members or [command]]
