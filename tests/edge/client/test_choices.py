"""A wrong mode or kind is named before a call is made; what a release took only warns."""

from __future__ import annotations

import re
from typing import Any, get_args

import pytest
from support.edge import TOKEN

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
        (types.FileActionKind, lambda client: commit(client, "p", FileAction("x", "a"))),
        (types.MergeMode, lambda client: client.operations.merge("p", "a", "b", mode="x")),
        (types.ObjectFormat, lambda client: client.repositories.create("p", object_format="x")),
        (types.ObjectFormat, lambda client: next(client.repositories.list(object_format="x"))),
        (types.RefOrder, lambda client: next(client.refs.list("p", order="x"))),
    ],
)
def test_the_error_lists_the_words_of_the_type(
    client: quorepo.Client, literal: Any, call: Any
) -> None:
    words = ", ".join(repr(word) for word in get_args(literal) if word)
    with pytest.raises(errors.InvalidArgument, match=re.escape(f"'x' is none of {words};")):
        call(client)


@pytest.mark.usefixtures("_no_calls")
def test_a_wrong_action_is_named_before_an_upload(client: quorepo.Client) -> None:
    with pytest.raises(ValueError, match="'a': kind 'add' is none of"):  # as releases raise it
        commit(client, "p", FileAction("add", "a", bytes(1_000_000)))
    with pytest.raises(errors.InvalidArgument, match="'a': mode 0o755 is none of 0o100644"):
        commit(client, "p", FileAction("chmod", "a", mode=0o755))


async def test_what_a_release_took_works_with_a_warning(
    client: quorepo.Client, endpoint: str, path: str
) -> None:
    client.repositories.create(path, default_branch="main")
    with pytest.warns(UserWarning, match="kind 'CREATE' .* taken as 'create'") as kind:
        made = commit(client, path, FileAction("CREATE", "a", b"a"))
    text = "consistency 'strong' .* taken as 'linearizable'"
    with pytest.warns(UserWarning, match=text) as of_all:
        assert client.repositories.exists(path, consistency="strong")
    async with quorepo.aio.Client(endpoint, token=TOKEN) as other:
        with pytest.warns(UserWarning, match=text) as listed:
            refs = [ref.oid async for ref in other.refs.list(path, consistency="strong")]
    assert refs == [made.commit_oid]
    assert [warning.filename for warning in (*kind, *of_all, *listed)] == [__file__] * 3
