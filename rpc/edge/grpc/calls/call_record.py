"""Copies the details of an API call into the log record of a write request
(`rpc/edge/request/record.py`).

Owns the fields of requests and answers that the record shows.
"""

import functools
from collections.abc import Container
from typing import Any
from urllib.parse import unquote

from quorepo.rpc.edge.request.record import REFS_MAX, Change, RefChange
from quorepo.storage.processes.logs import request_text
from quorepo.v1 import (
    access_pb2,
    callback_pb2,
    cluster_pb2,
    import_pb2,
    mirror_pb2,
    observation_pb2,
    operation_pb2,
    ref_pb2,
    repository_pb2,
    rule_pb2,
)

# The request fields that name a call's subject, and their names in the record. In the record,
# `node` means the node that writes the line.
_RECORDED_FIELDS = {
    "past_open": "past_open",
    **{name: name for name in ("new_path", "repository_id", "group", "change_id", "read_only")},
    **{name: name for name in ("separate", "override_rules")},
    **{name: name for name in ("webhook", "delivery")},
    **dict.fromkeys(("user", "subject", "issuer_name", "ref_pattern"), "subject"),
    "node": "member",
    "to_node": "to_member",
}
_PREFIXES = {"branch": b"refs/heads/", "tag": b"refs/tags/"}
_TEXT_CHARACTERS_MAX = 300
TOKEN_ID_CHARACTERS = 16  # as the lines of a node that joins have it


def describe(change: Change, message: Any) -> None:
    """Copies the path and details of a request, or of a stream's header, into its audit record."""
    if isinstance(message, rule_pb2.SetRuleRequest):
        for field, value in message.ListFields():
            if field.message_type:  # `rule`, or one of the fields that take its place
                describe(change, value)

    fields = message.DESCRIPTOR.fields_by_name
    _add_subject(change, message, fields)
    _add_new_repository(change, message, fields)
    _add_options(change, message, fields)

    # For CancelOperation, the detail `request` already holds the id of the cancelled request.
    if not change.request_id and "request_id" in fields and "request" not in change.details:
        change.details["request"] = _text(message.request_id)

    if not change.knows_refs:
        _add_refs(change, message, fields)


def _add_subject(change: Change, message: Any, fields: Container[str]) -> None:
    """Records what a request is about: its path, and the user, node or operation that it names."""
    if not change.path:
        change.path = message.repository if "repository" in fields else getattr(message, "path", "")

    for name, detail in _RECORDED_FIELDS.items():
        if name in fields:
            value = getattr(message, name)
            if value not in ("", b"", 0):
                change.details[detail] = value if isinstance(value, int) else _text(value)

    if isinstance(message, callback_pb2.SetCallbackRequest):
        change.path = message.callback.path
    elif isinstance(message, mirror_pb2.AddMirrorRequest):
        change.path = message.mirror.path
    elif isinstance(message, access_pb2.MintTokenRequest):
        change.path = message.path or message.limited.path
    elif isinstance(message, import_pb2.CancelOperationRequest):
        change.details["operation"] = _text(message.name)
        change.details["request"] = _text(message.name.rpartition("/")[2])  # that it cancels
    elif isinstance(message, observation_pb2.CancelRequestRequest):
        change.details["running"] = _text(message.id)


def _add_new_repository(change: Change, message: Any, fields: Container[str]) -> None:
    """Records the target of a request that creates or forks a repository."""
    if "create_target" in fields and message.HasField("create_target"):
        describe(change, message.create_target)

    if "fork_target" in fields and message.HasField("fork_target"):
        describe(change, message.fork_target)
        change.details["new_path"] = _text(message.fork_target.path)
        if message.fork_target.only:
            change.details["only"] = _text(" ".join(message.fork_target.only))


def _add_options(change: Change, message: Any, fields: Container[str]) -> None:
    """Records a request's expiry and foreign source, and whether it forces or only reads."""
    if "expires_in_s" in fields and message.HasField("expires_in_s"):
        change.details["expires_in"] = f"{message.expires_in_s:.15g}s"

    if "foreign" in fields and message.foreign.repository:
        change.details["source"] = _text(message.foreign.repository)
        change.details["source_revision"] = _text(message.foreign.revision)

    if "force" in fields and message.force:
        change.forced = True
    if any(key in fields and getattr(message, key) for key in ("dry_run", "advertise")):
        change.is_read = True


def _add_refs(change: Change, message: Any, fields: Container[str]) -> None:
    """Records what a request asked for if it did not reach its transaction."""
    if isinstance(message, ref_pb2.UpdateRefsRequest):
        change.asked([_ref_change(update) for update in message.updates[:REFS_MAX]])
        change.refs_count = len(message.updates)
        return

    if isinstance(message, ref_pb2.SetHeadRequest | ref_pb2.SetDefaultBranchRequest):
        oid = message.oid if isinstance(message, ref_pb2.SetHeadRequest) else ""
        branch = _name(message.branch, "branch").decode("utf-8", "backslashreplace")
        change.details["head"] = (oid or branch)[:_TEXT_CHARACTERS_MAX]
        return

    names = message.names if "names" in fields else ()
    if isinstance(message, operation_pb2.FetchRefRequest):
        names = [_name(message.name, "branch")]
    if "destination" in fields and message.HasField("destination"):
        names = [message.destination.ref]
    change.names = names or [
        _name(getattr(message, key), key) for key in _PREFIXES if key in fields
    ]
    change.refs_count = len(change.names)


def _ref_change(update: ref_pb2.RefUpdate) -> RefChange:
    new, old = _raw(update.new_oid), _raw(update.expected_old_oid)
    return RefChange(update.name, new, old, any_old=update.any_old)


def _name(name: bytes, kind: str) -> bytes:
    """Expands a short ref name to the full one; a full name stays as it is."""
    return name if name.startswith(b"refs/") else _PREFIXES[kind] + name


def describe_response(change: Change, response: Any) -> None:
    """Copies into an API call's audit record the details that only its response has, such as that
    nothing changed.
    """
    if isinstance(response, operation_pb2.MergeResponse):
        is_up_to_date = response.outcome == operation_pb2.MergeResponse.OUTCOME_UP_TO_DATE
        if is_up_to_date and change.outcome != "applied":
            change.settle("unchanged")

    elif isinstance(response, ref_pb2.RestoreRefsResponse):
        if not response.changes:
            change.settle("unchanged")
        change.forced = any(ref.old_oid for ref in response.changes)

    elif isinstance(response, operation_pb2.RebaseResponse):
        change.forced = response.commits_replayed > 0  # they replace the former commits

    elif isinstance(
        response, repository_pb2.OptimizeRepositoryResponse | repository_pb2.PruneRepositoryResponse
    ):
        _add_pack_change(change, response)

    elif isinstance(
        response, repository_pb2.UndeleteRepositoryResponse | repository_pb2.PurgeRepositoryResponse
    ):
        change.path = response.path  # a request may leave it to the tombstone

    elif isinstance(response, observation_pb2.CancelRequestResponse):
        change.path = response.request.repository
        change.details["subject"] = response.request.user
        if not response.cancelled:
            change.settle("unchanged")

    elif isinstance(response, cluster_pb2.RevokeJoinTokenResponse):
        change.details["token"] = response.token.id[:TOKEN_ID_CHARACTERS]

    elif isinstance(response, cluster_pb2.TransferLeaderResponse):
        problems = [transfer.problem for transfer in response.transfers if transfer.problem]
        if problems:
            change.settle("not_applied", why="; ".join(problems))


def _add_pack_change(
    change: Change,
    response: repository_pb2.OptimizeRepositoryResponse | repository_pb2.PruneRepositoryResponse,
) -> None:
    """Records what an optimization or a prune removed, or that it changed nothing."""
    if isinstance(response, repository_pb2.PruneRepositoryResponse) and response.HasField(
        "erasure"
    ):
        change.details["erased"] = True

    counts = response.change
    if counts.lfs_files_dropped:
        change.details["lfs_files_dropped"] = counts.lfs_files_dropped
    change.details["packs_removed"] = counts.packs_removed

    if not (counts.lfs_files_dropped or counts.packs_removed or "erased" in change.details):
        change.settle("unchanged")


@functools.lru_cache(maxsize=4096)
def address_of(peer: str) -> str:
    """Extracts the client's IP address from a gRPC peer string, such as `ipv4:127.0.0.1:4711` or
    `ipv6:%5B::1%5D:1`.
    """
    kind, _, place = peer.partition(":")
    if kind not in ("ipv4", "ipv6"):
        return peer
    return unquote(place).rpartition(":")[0].strip("[]")


def _raw(text: str) -> bytes | None:
    """An object id as the log has it; None if it is not a valid id."""
    try:
        return bytes.fromhex(text)
    except ValueError:
        return None


def _text(value: str | bytes) -> str:
    if isinstance(value, bytes):
        return request_text(value)
    return value[:_TEXT_CHARACTERS_MAX]
