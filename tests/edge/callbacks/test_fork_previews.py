"""A callback reads no more of a fork than the fork's users do."""

import asyncio
from unittest.mock import Mock

import pytest
from support.callbacks import YES

from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.storage.errors import Unauthenticated
from quorepo.types import RefUpdate

MAIN = "refs/heads/main"


def test_a_preview_of_a_fork_shows_only_what_the_forks_refs_reached(
    hook, admin, client_of, work, push, team, app
):
    first, second, secret = work.head(), work.commit("second"), work.commit("secret")
    push(f"{second}:{MAIN}", "main:gone")
    admin.operations.delete_branch(app, "gone")
    seen = []

    def answer(asked):
        with client_of(asked["token"]) as client:
            found = client.commits.check_objects(f"{team}fork", [first, second, secret])
        seen.append([one.oid for one in found])
        return YES

    hook.answer = answer
    admin.repositories.fork(app, f"{team}fork")
    admin.refs.update(f"{team}fork", [RefUpdate(MAIN, first, expected_oid=second)])
    assert seen == [[first, second, ""]] * 2


@pytest.mark.parametrize("separate", [False, True])
def test_a_callback_is_asked_about_the_chosen_refs_only(
    api, hook, admin, client_of, push, team, app, separate
):
    push("main", "main:topic")
    seen = []

    def answer(asked):
        with client_of(asked["token"]) as client:
            seen.extend(ref.name.decode() for ref in client.refs.list(f"{team}fork"))
        seen.extend(ref["name"] for ref in asked["refs"])
        return YES

    hook.answer = answer
    admin.repositories.fork(app, f"{team}fork", only="topic", separate=separate)
    assert seen == ["refs/heads/topic"] * 2


def test_preview_token_cannot_be_renewed_after_the_callback_has_answered():
    reader = PreviewReader(Mock(repository_id="preview"), "callback")
    (limit,) = asyncio.run(reader.renewed("another/path")).limits
    assert limit.repository_ids == {"preview"}
    reader.has_ended = True
    with pytest.raises(Unauthenticated):
        asyncio.run(reader.renewed())
