"""Checks that a cluster has what a fixture's manifest lists, after an upgrade or a restore."""

from pathlib import Path
from typing import Any

import pytest
from support.demo import Demo
from support.git import clone, refs_in, refs_of
from support.lfs_http import lfs_at

import quorepo
from quorepo import errors
from released import stored
from released.comparison import changed
from released.raw_calls import call
from released.stored import LARGE, SMALL

Manifest = dict[str, Any]

# The fields of an answer that describe the node or the moment, and not what is stored.
_PASSING = {"http_url", "ssh_url", "status", "last_use_day"}


def _without(keys: set[str], value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without(keys, inner) for key, inner in value.items() if key not in keys}
    return [_without(keys, member) for member in value] if isinstance(value, list) else value


def check_repositories(demo: Demo, refs: dict[str, dict[str, str]], folder: Path) -> None:
    """Lists the refs on every node, and clones each repository from one."""
    nodes = list(demo.nodes)
    for number, (path, expected) in enumerate(refs.items()):
        for name in nodes:
            assert refs_of(demo.url(name, path)) == expected, (path, name)
        copy = clone(demo.url(nodes[number % len(nodes)], path), folder / path, "--mirror")
        named = {name for name in expected if name != "HEAD" and not name.endswith("^{}")}
        assert refs_in(copy) == {name: expected[name] for name in named}


def check_answers(demo: Demo, node: str, manifest: Manifest, *, restored: bool = False) -> None:
    """Repeats the release's queries: for users, rules, locks, webhooks, mirrors and so on."""
    passing = _PASSING | {"incarnation"} if restored else _PASSING
    differences = []
    for answer in manifest["answers"]:
        [now] = call(demo.nodes[node].grpc, demo.token, answer["method"], answer["request"])
        differences += changed(_without(passing, answer["response"]), now, answer["method"])
    assert not differences, differences


def check_user(demo: Demo, manifest: Manifest) -> None:
    with quorepo.Client(demo.nodes["n1"].grpc, token=manifest["user_token"]) as client:
        assert client.refs.exists(SMALL, "refs/heads/main")
        assert not client.repositories.exists(LARGE)
        with pytest.raises(errors.PermissionDenied, match="rule"):
            client.operations.delete_branch(SMALL, "b0")


def check_lfs(demo: Demo) -> None:
    for name in demo.nodes:
        lfs = lfs_at(demo, name, stored.LFS)
        assert tuple(map(lfs.download, stored.LFS_FILES)) == stored.LFS_FILES


def check_sign_on(demo: Demo, manifest: Manifest) -> None:
    token = stored.id_token(manifest["provider_key"])
    with quorepo.Client(demo.nodes["n1"].grpc, token=token) as client:
        assert client.access.caller().label == "Ada"
        assert [entry.actor_label for entry in client.refs.log(stored.LABELED)] == ["Ada"]
