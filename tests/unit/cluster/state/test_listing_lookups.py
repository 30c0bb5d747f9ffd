"""Batches of listings are complete with and without indexes, and do not read unrelated rows."""

import hashlib
import random

import pytest
from support.state.state_log import Machine

from quorepo.cluster.state.lookups import listings
from quorepo.cluster.state.lookups.key_ranges import contains, intersection, starting_with
from quorepo.cluster.state.lookups.listings import (
    Selection,
    granted_ranges,
    restorable_page,
    selected_paths,
)
from quorepo.cluster.state.machine.schema import local_indexes
from quorepo.cluster.state.machine.schema.formats import ACCESS_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.rpc.edge.request.rights import Resource


@pytest.fixture
def state(monkeypatch):
    monkeypatch.setattr(listings, "_FOUND_MAX", 3)
    monkeypatch.setattr(listings, "_SCANNED_MAX", 8)
    with Machine() as machine:
        migrate(machine.connection, ACCESS_FORMAT)
        yield machine.connection


def id_of(path):
    return hashlib.sha256(path.encode()).hexdigest()[:32]


def add(state, path, purge_ms=1):
    """Adds both a path and a tombstone."""
    state.execute("INSERT INTO paths VALUES (?, ?, 1, 0)", (path, id_of(path)))
    state.execute(
        "INSERT INTO repositories"
        " VALUES (?, 1, 1, 1, x'', 0, 0, x'', 0, 0, NULL, '', 0, ?, ?, NULL)",
        (id_of(path), purge_ms, path),
    )


def grant(state, scope, role="admin"):
    state.execute("INSERT INTO grants VALUES ('u', ?, ?)", (scope, role))


def selection_of(state, prefix=""):
    wanted, granted = [starting_with(prefix)], granted_ranges(state, ("u",), ["admin"])
    return Selection(wanted, intersection(granted, wanted), (), ("u",))


@pytest.mark.parametrize("seed", range(30))
def test_paged_listings_return_exactly_the_granted_repositories(state, seed):
    rng = random.Random(seed)
    if seed % 2:
        local_indexes.create_missing(state)
    names = ["a", "A", "a-", "a0", "ü"]
    paths = sorted({"/".join(rng.choices(names, k=rng.randint(1, 3))) for _ in range(90)})
    folders = ["/", "a/", "a/a/", "a/ü/", "a-/", "ü/", "ü/A/"]
    roles = {one: rng.choice(["admin", "none"]) for one in rng.sample(folders, 4)}
    single, expired = rng.sample(paths, rng.randrange(16)), rng.sample(paths, 9)
    for path in paths:
        add(state, path, int(path not in expired))
    for scope in [*roles, *map(id_of, single)]:
        grant(state, scope, roles.get(scope, "read"))
    prefix, text = rng.choice(["", "", "a", "a/"]), rng.choice(["", "/a", "0/ü"])
    selection, paths = selection_of(state, prefix), [p for p in paths if p.startswith(prefix)]
    nearest = {p: next(filter(None, map(roles.get, Resource(p).scopes)), "") for p in paths}
    granted = [path for path in paths if nearest[path] == "admin"]
    assert [path for path in paths if contains(selection.ranges, path)] == granted

    found, after = [], ""
    while rows := selected_paths(state, selection, after, text):
        found += [row.path for row, matches in rows if matches]
        after = rows[-1][0].path
    assert found == [path for path in paths if path in granted + single and text in path.lower()]

    found, after = restorable_page(state, selection, "")
    while after:
        assert len(after) < 8
        rows, after = restorable_page(state, selection, after)
        found += rows
    assert [row.deleted_path for row in found] == sorted({*granted} - {*expired}, key=id_of)


@pytest.mark.parametrize(
    ("grants", "prefix", "purge_ms"),
    [
        ({"own/": "admin", "other/": "read"}, "", 1),
        ({"/": "admin", "other/": "none"}, "o", 1),
        ({"/": "admin"}, "own/", 1),
        ({"/": "admin"}, "", 1),
        ({"/": "admin"}, "", None),
        ({"/": "admin"}, "o", None),
    ],
)
def test_cost_of_a_listing_page_does_not_grow_with_unrelated_repositories(
    state, grants, prefix, purge_ms
):
    local_indexes.create_missing(state)
    add(state, "own/app")
    for scope, role in grants.items():
        grant(state, scope, role)

    def cost(numbers):
        for number in numbers:
            add(state, f"other/{number}", purge_ms)
            if len(grants) == 1:  # as a creator gets them
                grant(state, id_of(f"other/{number}"))
        steps = []
        state.set_progress_handler(lambda: steps.append(1), 1)
        selection = selection_of(state, prefix)
        assert restorable_page(state, selection, "")[0]
        assert all(selected_paths(state, selection, "", text) for text in ("", "nothing"))
        return len(steps)

    small = cost(range(20))
    assert cost(range(20, 200)) < 1.1 * small
