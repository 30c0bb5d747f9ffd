"""Work without a caller fails, so a forgotten request context cannot skip authorization."""

import asyncio
import dataclasses

import pytest

from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.request.callers import MissingCaller, as_node
from quorepo.rpc.edge.request.origin import Origin


@pytest.fixture
def created(server, path):
    server.do(server.edge.writes.repositories.create(path, origin=Origin.of_node("test")))
    return path


def test_a_read_without_a_caller_fails(server, created):
    reads = server.edge.replica.reads
    for read in (reads.open, reads.open, reads.open_alone, reads.path_row):  # also from the cache
        with pytest.raises(MissingCaller):
            server.start(read(created))


def test_a_write_without_a_caller_fails_and_proposes_nothing(server, path):
    edge = server.edge
    proposed = len(server.core.commands)

    async def create():
        await edge.writes.repositories.create(path, origin=edge.base.origins.new("admin"))

    with pytest.raises(MissingCaller):
        server.start(create())
    with pytest.raises(MissingCaller):
        dataclasses.replace(Origin.of_node("admin"), caller=None)
    assert len(server.core.commands) == proposed


def test_authorizing_outside_a_user_request_raises_missing_caller(server, created):
    with pytest.raises(MissingCaller):
        server.do(server.edge.access.guard.authorize("read", created))


def test_node_identity_applies_only_inside_the_as_node_block(server, created):
    async def read_twice():
        with as_node():
            await server.edge.replica.reads.open(created)
        with pytest.raises(MissingCaller):
            await server.edge.replica.reads.open(created)

    server.start(read_twice())


def test_a_background_job_reads_as_the_node(server, created):
    has_read = asyncio.Event()

    async def step():
        await server.edge.replica.reads.open(created)
        has_read.set()

    with server.running(BackgroundJob("reader", step, 3600.0, starts_immediately=True)):
        server.do(has_read.wait())
