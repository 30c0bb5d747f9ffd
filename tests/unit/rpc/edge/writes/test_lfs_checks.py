"""The gate's checks of LFS locks and files, and the source on which a fork falls back."""

import dataclasses
from types import SimpleNamespace
from unittest import mock

import pytest
from support.bare_edge import STORAGE, bare_edge
from support.lfs_pointers import oid, pointer
from support.proposals import ADMIN, Commit, add_lfs_file, check, proposed, refused, store

from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.lfs_checks import ALLOW_MISSING, FILES_LEFT_BEHIND
from quorepo.storage.history.lfs.lfs_jobs import FindChanges, FindPointers

MAIN, TOPIC, TAG = b"refs/heads/main", b"refs/heads/topic", b"refs/tags/v1"
LARGE = b"large"
FIRST = Commit(b"first")
SECOND = Commit(b"second", FIRST)
WITH_POINTER = Commit(pointer(LARGE), FIRST)
POINTING = RefChange(TOPIC, WITH_POINTER.oid, None)


@pytest.fixture
async def node(tmp_path):
    async with bare_edge(tmp_path) as node:
        yield node


@pytest.fixture
async def app(node):
    """Has `main` at the first commit."""
    app = node.create("team/app")
    store(node, await proposed(node, app, RefChange(MAIN, FIRST.oid, None), brings=FIRST))
    return app


def lock(node, resource, owner="alice"):
    """Locks the one file that every `Commit` changes."""
    command = {"repository_id": resource.repository_id, "path": "file"}
    node.apply(STORAGE, Origin.of_node(owner), lock_lfs_path=command)


def fork_of(node, source):
    fork = node.reserve("team/fork")
    command = {"repository_id": fork.repository_id, "source_id": source.repository_id}
    node.apply(STORAGE, fork_repository=command)
    return fork


async def view_of(node, resource):
    return await node.edge.replica.reads.find(resource.path, consistency="local")


async def push_pointer(node, resource, verified=None, **fields):
    """Checks a new branch that points to LARGE. Returns the reason of a refusal, and the warnings.

    `verified` are fields of `Verified`.
    """
    proposal = await proposed(node, resource, POINTING, brings=WITH_POINTER, **fields)
    marked = dataclasses.replace(proposal.verified, **verified or {})
    with proposal.origin.ctx as ctx:
        verdict = await node.edge.checks.gate.check(dataclasses.replace(proposal, verified=marked))
    return verdict.refused.get(TOPIC, ""), ctx.warnings


def jobs(node):
    return [type(job) for job in node.worker_jobs]


# ---- locks


async def test_new_commit_changes_a_locked_file_only_for_the_locks_owner(node, app):
    owner, other = node.user("write", app), node.user("write", app)
    lock(node, app, owner.user)
    changes = RefChange(TOPIC, SECOND.oid, None), RefChange(MAIN, None, FIRST.oid)

    assert not await refused(node, app, *changes, by=owner, brings=SECOND)
    assert not jobs(node)
    verdict = await check(node, app, *changes, by=other, brings=SECOND)
    assert verdict.refused.keys() == {TOPIC}
    assert f"changes locked files: 'file' by {owner.user};" in verdict.refused[TOPIC]


async def test_only_an_admin_forces_a_branch_back_over_a_change_of_a_locked_file(node, app):
    changes = RefChange(MAIN, SECOND.oid, FIRST.oid), RefChange(TAG, SECOND.oid, None)
    store(node, await proposed(node, app, *changes, brings=SECOND))
    lock(node, app)
    writer = node.user("write", app)

    for back in (
        RefChange(MAIN, FIRST.oid, SECOND.oid),
        RefChange(MAIN, FIRST.oid, None, any_old=True),
    ):
        assert "discards changes" in (await check(node, app, back, by=writer)).refused[MAIN]
        assert not await refused(node, app, back)

    node.worker_jobs.clear()
    tag, stale = RefChange(TAG, FIRST.oid, SECOND.oid), RefChange(MAIN, FIRST.oid, None)
    assert not await refused(node, app, tag, stale, RefChange(TOPIC, FIRST.oid, None), by=writer)
    assert jobs(node) == [FindChanges]


async def test_ref_that_a_lock_refuses_is_not_searched_for_missing_files(node, app):
    add_lfs_file(node, app)
    lock(node, app)

    reason, _ = await push_pointer(node, app)
    assert reason.startswith("changes locked files")
    assert FindPointers not in jobs(node)


async def test_lock_alone_does_not_make_a_repository_need_lfs_files(node, app):
    writer = node.user("write", "team/")
    for resource in (app, fork_of(node, app)):
        lock(node, resource, writer.user)
        assert await push_pointer(node, resource, by=writer) == ("", ())


# ---- missing files


@pytest.mark.parametrize(
    ("way", "advice", "has_left_all_behind"),
    [
        ("push", "push with `-o allow-missing-lfs`", True),
        ("push among other files", "push with `-o allow-missing-lfs`", False),
        ("call", "upload them first", False),
        ("bundle", "a bundle holds no LFS files", False),
    ],
)
async def test_refusal_for_a_missing_file_gives_the_advice_that_fits_the_write(
    node, app, way, advice, has_left_all_behind
):
    if way == "push among other files":
        add_lfs_file(node, app)
    option = "unset" if way == "call" else "absent"
    verified = {"needs_lfs_files": True, "missing_lfs_option": option}

    final_path = app.path if way == "bundle" else ""
    reason, warnings = await push_pointer(node, app, verified, final_path=final_path)
    assert advice in reason
    assert warnings == (FILES_LEFT_BEHIND,) * has_left_all_behind


async def test_mirror_may_point_to_a_file_that_its_source_has_lost(node, app):
    verified = {"needs_lfs_files": True, "lost_lfs_files": frozenset({oid(LARGE)})}
    assert await push_pointer(node, app, verified) == ("", ())


async def test_fork_needs_the_file_of_a_pointer_that_its_source_never_accepted(node, app):
    reason, _ = await push_pointer(node, fork_of(node, app), {"needs_lfs_files": True})
    assert reason.startswith("LFS files are missing here: 'file'")


async def test_push_whose_files_are_here_costs_one_worker_job(node, app):
    add_lfs_file(node, app, LARGE)

    assert await push_pointer(node, app) == ("", ())
    assert jobs(node) == [FindPointers]


async def test_search_for_pointers_begins_without_a_list_of_all_refs(node, app):
    store(node, await proposed(node, app, RefChange(TAG, SECOND.oid, None), brings=SECOND))
    add_lfs_file(node, app, LARGE)

    await push_pointer(node, app)
    assert [job.accepted for job in node.worker_jobs] == [[FIRST.oid]]


async def test_write_that_may_lack_files_is_searched_only_if_a_fork_may_withhold_some(node, app):
    add_lfs_file(node, app)
    fork, writer = fork_of(node, app), node.user("write", "team/")

    for resource, by, is_searched in [
        (app, writer, False),
        (fork, ADMIN, False),
        (fork, writer, True),
    ]:
        assert await push_pointer(node, resource, by=by, push_options=[ALLOW_MISSING]) == ("", ())
        assert bool(jobs(node)) == is_searched


async def test_detached_head_is_searched_only_if_a_fork_may_withhold_files(node, app):
    async def is_searched(resource):
        node.worker_jobs.clear()
        with node.request(writer) as ctx:
            view = await view_of(node, resource)
            await node.edge.checks.lfs_checker.check_head(ctx, view, FIRST.oid)
        return bool(jobs(node))

    fork, writer = fork_of(node, app), node.user("write", "team/")
    assert not await is_searched(fork)

    for resource in (app, fork):
        add_lfs_file(node, resource)
    assert not await is_searched(app)
    assert await is_searched(fork)


async def test_hosts_of_the_cluster_count_for_ssh_only_if_it_serves_ssh(node, monkeypatch):
    async def ssh_urls(**more):
        checker.advertise = AdvertiseSection(http_url="http://n1:7420", **more)
        return [url for url in await checker.own_urls() if url.startswith("ssh:")]

    checker = node.edge.checks.lfs_checker
    nodes = [SimpleNamespace(http_url=url) for url in ("http://n2:7420", "")]
    monkeypatch.setattr(node.edge.replica.states.reader(0), "nodes", lambda: nodes)

    assert await ssh_urls() == []
    assert await ssh_urls(ssh_address="all:22") == [
        f"ssh://{host}" for host in ("all:22", "n1:7420", "n2:7420")
    ]


# ---- a fork's source


async def source_of(node, fork):
    with node.request(ADMIN):
        return await node.edge.lfs.files.source_of(await view_of(node, fork))


async def test_forks_source_is_open_to_a_request_but_not_to_the_node_itself(node, app):
    fork = fork_of(node, app)

    assert (await source_of(node, fork)).repository_id == app.repository_id
    with as_node():
        assert await node.edge.lfs.files.source_of(await view_of(node, fork)) is None


async def test_fork_does_not_fall_back_on_a_partial_cache(node, app, monkeypatch):
    monkeypatch.setattr(node.edge.replica.reads.sources, "is_partial", app.path.__eq__)

    assert await source_of(node, fork_of(node, app)) is None


async def test_fork_does_not_fall_back_on_a_repository_that_takes_its_sources_path(
    node, app, monkeypatch
):
    async def replace_and_open(path):
        node.rename(app, "team/moved")
        node.create(app.path)
        return await readable(path)

    readable = node.edge.lfs.files.readable
    monkeypatch.setattr(node.edge.lfs.files, "readable", replace_and_open)

    assert await source_of(node, fork_of(node, app)) is None


async def test_download_from_a_fork_needs_the_source_only_for_a_file_that_only_it_has(node, app):
    async def needs_source(content):
        wanted = [LfsFile(oid(content), len(content))]
        with node.request(ADMIN):
            return (await files.to_download(fork.path, wanted, with_source=True)).needs_source

    files, fork = node.edge.lfs.files, fork_of(node, app)
    add_lfs_file(node, fork, b"own")
    add_lfs_file(node, app, LARGE)

    with mock.patch.object(files, "source_of", wraps=files.source_of) as opens_source:
        assert not await needs_source(b"own")
    assert not opens_source.called
    assert not await needs_source(b"unknown")
    assert await needs_source(LARGE)


async def test_transfer_token_that_no_key_opens_does_not_count_in_the_source(node):
    """The key may be replaced after the token was admitted."""
    assert not node.edge.access.lfs_tokens.opens_source("Transfer of-a-former-key")
