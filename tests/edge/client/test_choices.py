"""A wrong mode or kind is named before a call is made."""

import re
from typing import Any, get_args

import pytest

import quorepo
from quorepo import errors, types
from quorepo.rpc.client.synchronous.transport import Transport
from quorepo.types import FileAction, Signature


def commit(client: Any, path: str, action: FileAction) -> Any:
    return client.operations.commit_files(
        path, "main", [action], message="m", author=Signature("A", "a@b")
    )


@pytest.fixture
def _no_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Transport, "_pick", lambda *_: pytest.fail("a call was begun"))


@pytest.mark.usefixtures("_no_calls")
@pytest.mark.parametrize(
    ("literal", "call"),
    [
        (types.ArchiveKind, lambda client: next(client.repositories.archive("p", kind="x"))),
        (types.CommitOrder, lambda client: next(client.commits.list("p", order="x"))),
        (types.Consistency, lambda client: client.refs.get("p", "HEAD", consistency="x")),
        (types.Consistency, lambda client: next(client.repositories.list(consistency="x"))),
        (types.Consistency, lambda _: quorepo.Client(consistency="x")),
        (types.Consistency, lambda _: quorepo.aio.Client(consistency="x")),
        (types.FileActionKind, lambda client: commit(client, "p", FileAction("x", "a"))),
        (types.MergeMode, lambda client: client.operations.merge("p", "a", "b", mode="x")),
        (types.ObjectFormat, lambda client: client.repositories.create("p", object_format="x")),
        (types.ObjectFormat, lambda client: next(client.repositories.list(object_format="x"))),
        (types.RefOrder, lambda client: next(client.refs.list("p", order="x"))),
    ],
)
def test_error_for_an_invalid_choice_lists_the_allowed_values(
    client: quorepo.Client, literal: Any, call: Any
) -> None:
    words = ", ".join(repr(word) for word in get_args(literal) if word)
    with pytest.raises(errors.InvalidArgument, match=re.escape(f"'x' is none of {words};")):
        call(client)


@pytest.mark.usefixtures("_no_calls")
def test_invalid_file_action_kind_or_mode_is_refused_before_content_is_uploaded(
    client: quorepo.Client,
) -> None:
    for kind in ("add", "CREATE"):
        with pytest.raises(errors.InvalidArgument, match=f"'a': kind '{kind}' is none of"):
            commit(client, "p", FileAction(kind, "a", bytes(1_000_000)))
    with pytest.raises(errors.InvalidArgument, match="'a': mode 0o755 is none of 0o100644"):
        commit(client, "p", FileAction("chmod", "a", mode=0o755))
