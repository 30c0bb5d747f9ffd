"""`quorepo.aio.Client` answers as `quorepo.Client` does.

The other tests use the synchronous client, which is generated from the asynchronous one and so
hides a forgotten `await`.
"""

import asyncio
from collections.abc import AsyncIterable
from datetime import UTC, datetime
from operator import attrgetter

from support.access import unique
from support.edge import TOKEN

from quorepo import aio
from quorepo.types import FileAction, RefTransaction, RefUpdate, Signature

ADA = Signature("Ada", "ada@example.org")
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)

READS = {
    "audit.pages": (),
    "blobs.batch": ([b"a", b"missing", b"b"],),
    "commits.check_objects": (["main", "missing"],),
    "commits.count_diverging": ("main", "main~"),
    "commits.get": (),
    "commits.is_ancestor": ("main~", "main"),
    "commits.last_for_path": ("a",),
    "commits.search": ("text",),
    "commits.signed_bytes": (),
    "commits.stats": (),
    "diffs.counted_changes": ("main~", "main"),
    "diffs.patches": ("main~", "main"),
    "diffs.stats": ("main~", "main"),
    "operations.merge_check": ("main", "main~"),
    "refs.default_branch": (),
    "refs.exists": ("refs/heads/main",),
    "refs.merge_bases": (["main", "main~"],),
    "repositories.archive": (),
    "repositories.bundle": (),
    "repositories.checksum": (),
    "repositories.fsck": (),
    "repositories.get": (),
    "repositories.size": (),
}


def two_commits(client, path):
    client.repositories.create(path, default_branch="main")
    return [
        client.operations.commit_files(
            path, "main", [FileAction("write", name, b"text\n")], message=name, author=ADA
        ).commit_oid
        for name in ("a", "b")
    ]


def run(endpoint, work):
    async def with_client():
        async with aio.Client(endpoint, token=TOKEN) as client:
            await work(client)

    asyncio.run(with_client())


def test_both_clients_read_the_same(client, endpoint, path):
    two_commits(client, path)

    async def compare(other):
        assert await other.serves()
        assert await other.imports.list() == client.imports.list()
        for name, arguments in READS.items():
            ours = attrgetter(name)(client)(path, *arguments)
            theirs = attrgetter(name)(other)(path, *arguments)
            if not isinstance(theirs, AsyncIterable):
                assert await theirs == ours, name
                continue
            ours, theirs = list(ours), [item async for item in theirs]
            assert ours, name
            if isinstance(ours[0], bytes):  # a stream may be cut anywhere
                ours, theirs = b"".join(ours), b"".join(theirs)
            assert theirs == ours, name

    run(endpoint, compare)


def test_the_asynchronous_client_changes_refs(client, endpoint, path):
    first, second = two_commits(client, path)

    def tips():
        return {ref.name.decode().removeprefix("refs/"): ref.oid for ref in client.refs.list(path)}

    async def change(other):
        await other.refs.update(path, [RefUpdate("refs/heads/x", first, "")])
        made, stale = await other.refs.update_many(
            [RefTransaction(path, [RefUpdate(f"refs/heads/{name}", second, "")]) for name in "yx"]
        )
        assert (made.error, stale.error.reason) == (None, "REFERENCE_MISMATCH")
        await other.operations.create_branch(path, "z", first)
        await other.operations.create_tag(path, "v1", first)
        assert tips() == {
            **dict.fromkeys(["heads/main", "heads/y"], second),
            **dict.fromkeys(["heads/x", "heads/z", "tags/v1"], first),
        }
        await other.refs.set_head(path, branch="y", expected_branch="refs/heads/main")
        assert client.refs.default_branch(path).name == b"refs/heads/y"
        await other.refs.set_default_branch(path, "main")
        picked = await other.operations.cherry_pick(path, "x", second, committer=ADA)
        reverted = await other.operations.revert(path, "x", picked.commit_oid, author=ADA)
        assert tips()["heads/x"] == reverted.commit_oid
        await other.operations.delete_branch(path, "z")
        await other.operations.delete_tag(path, "v1")
        await other.refs.delete(path, ["refs/heads/x", "refs/heads/y"])
        assert tips() == {"heads/main": second}

    run(endpoint, change)


def test_the_asynchronous_client_changes_repositories_and_users(client, endpoint, path):
    made = client.repositories.create(path)
    user = client.users.add(unique("user")).user

    async def change(other):
        await other.repositories.fork(path, f"{path}-fork")
        await other.repositories.rename(f"{path}-fork", f"{path}-new")
        assert client.repositories.get(f"{path}-new").forked_from_id == made.repository_id
        await other.repositories.delete(path)
        deleted = await other.repositories.deleted_below(path, LONG_AGO)
        assert deleted == client.repositories.deleted_below(path, LONG_AGO)
        assert await other.repositories.undelete(made.repository_id) == path
        await other.users.create_token(user)
        await other.users.disable(user)
        assert await other.users.get(user) == client.users.get(user)
        assert await other.access.check(user, path) == client.access.check(user, path)
        await other.users.remove(user)
        assert user not in [one.name for one in client.users.list()]

    run(endpoint, change)
