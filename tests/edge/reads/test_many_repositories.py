"""The edge's memory levels off, however many repositories are read."""

import contextlib
import gc
import sys
from collections import Counter
from unittest import mock

from support.api.repository_calls import reads
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api
from support.pages import Browser
from support.repositories import packing
from support.repositories.huge_shapes import push_huge
from support.repositories.packing import PackWriter, object_id

import quorepo
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.wiring import base
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

COMMITS = 300  # which take about 150 kB once they are parsed
# For each repository. Caches that hold thousands of small entries are not shrunken.
KEPT_BYTES_MAX = 20_000


def push(client, path):
    """Pushes a history that shares no object with that of another path."""
    writer, parents = PackWriter(), []

    def add(kind, content):
        writer.whole(kind, content)
        return object_id(kind, content)

    roots = []
    for version in range(2):
        blob = add(BLOB, f"{path} {version}\n".encode())
        folder = add(TREE, packing.tree(("100644", b"file", blob)))
        roots.append(add(TREE, packing.tree(("40000", b"new", folder))))
    for number in range(1, COMMITS + 1):
        parents = [add(COMMIT, packing.commit(roots[number == COMMITS], parents))]
    push_huge(client, path, writer.finish(), {"refs/heads/main": parents[0]})


def git_reads(url, folder):
    def fetch():
        git("init", "--quiet", "--bare", str(folder))
        git("fetch", "--quiet", "--depth=1", url, "main", cwd=folder)

    return {
        "ls-refs": lambda: git("ls-remote", url),
        "shallow fetch": fetch,
        "clone": lambda: git("clone", "--quiet", "--bare", url, f"{folder}.git"),
    }


def heap_bytes():
    """Returns the size of this process's objects, by type."""
    gc.collect()
    objects = {id(one): one for one in gc.get_objects()}
    found = list(objects.values())
    while found:  # the collector does not list bytes, numbers and some tuples
        found = [
            objects.setdefault(id(one), one)
            for one in gc.get_referents(*found)
            if id(one) not in objects
        ]

    sizes = Counter()
    for one in objects.values():
        sizes[type(one).__name__] += sys.getsizeof(one)
    return sizes


@contextlib.contextmanager
def edge_with_caches(fraction, folder):
    """Yields an edge whose caches have this fraction of their size, and a client."""
    limits = {"fetch_cache_bytes_max": 100_000, "fetch_replies_bytes_max": 10_000}
    with (
        mock.patch.object(base, "MemoryCaches", return_value=MemoryCaches(fraction)),
        serving_api(folder / "data", limits=limits) as api,
        quorepo.Client(str(api.under_test.edge.config.listen.grpc), token=TOKEN) as client,
    ):
        yield api.under_test, client


def test_memory_levels_off_when_reading_ten_times_more_repositories_than_are_cached(tmp_path):
    cached = 2  # views; the other caches hold fewer repositories
    paths = [f"app-{number}" for number in range(10 * cached)]
    first, rest = paths[: cached + 1], paths[cached + 1 :]

    with edge_with_caches(1 / 4000, tmp_path) as (node, client):
        browser = Browser(node.address).sign_in(TOKEN)

        def read(paths):
            for path in paths:
                calls = reads(client, browser, path) | git_reads(node.url(path), tmp_path / path)
                for call in calls.values():
                    call()
            node.settle()

        for path in paths:  # first, because the fake core keeps its log in this process
            push(client, path)
        read(first)
        before = heap_bytes()
        read(rest)
        grown = heap_bytes()

    grown.subtract(before)
    assert grown.total() < KEPT_BYTES_MAX * len(rest), grown.most_common(8)


def test_packs_are_closed_when_their_memory_use_outgrows_the_cache(tmp_path):
    paths = [f"app-{number}" for number in range(10)]
    with edge_with_caches(1 / 150, tmp_path) as (node, client):
        for path in paths:
            push(client, path)
            client.commits.get(path, "main")
        assert node.edge.replica.pack_cache.open_packs == len(paths)

        for path in paths:
            assert client.commits.is_ancestor(path, "main~1", "main")

        gc.collect()
        assert node.edge.replica.pack_cache.open_packs <= len(paths) // 2
