"""Setting, listing and removing rules, and what their patterns match."""

import json

import pytest
from support.cli import runner
from support.edge import TOKEN

from quorepo import errors
from quorepo.rpc.access.ref_patterns import checked_pattern, compile_patterns

REFS = "heads/main heads/main2 heads/x/main heads/release/1/é tags/main tags/v1.0 notes/main"


@pytest.mark.parametrize(
    ("pattern", "matched"),
    [
        ("main", "heads/main tags/main"),
        ("refs/heads/main", "heads/main"),
        ("release/*", "heads/release/1/é"),
        ("**/é", "heads/release/1/é"),
        ("tags/*", "tags/main tags/v1.0"),
        ("v[0-9].?", "tags/v1.0"),
        ("m.in", ""),
        ("*", REFS),
    ],
)
def test_patterns(pattern, matched):
    refs = compile_patterns(checked_pattern(pattern), with_tags=True)
    assert [ref for ref in REFS.split() if refs.match(f"refs/{ref}".encode())] == matched.split()


def test_the_commands(api, admin, team, tmp_path):
    def run(*arguments, code=0):
        command = runner(tmp_path, api.under_test.edge.config.listen.grpc)
        result = command("access", "rule", *arguments, QUOREPO_TOKEN=TOKEN)
        assert bool(result.exit_code) == bool(code), result.output
        return result.output

    contract = ["--no-force", "--no-delete", "--max-file-bytes", "1"]
    more = ["--pusher=@a", "--pusher=b:*", "--max-push-bytes=2", "--max-repository-bytes=3"]
    run("set", team, "main", *contract, *more)
    [listed] = json.loads(run("list", team, "-o", "json"))
    assert list(listed.values()) == [team, "main", True, True, ["@a", "b:*"], 1, 2, 3]
    run("set", team, "main", "--no-delete")
    assert [word for word in run("list", team).split() if "--no" in word] == ["--no-delete"]
    assert "restricts nothing" in run("set", team, "main", code=1)
    run("remove", team, "main", *contract)
    assert "there is no rule" in run("remove", team, "main", code=1)


def test_bad_rules_are_refused(admin, team):
    for pattern in ("", "release/", "a b", "^main$", "a..b", "[", "x" * 256):
        with pytest.raises(errors.InvalidArgument):
            admin.rules.set(team, pattern, no_force=True)
    for named in ({"pushers": "a,b"}, {"pushers": "a:"}, {"max_file_bytes": -1}):
        with pytest.raises(errors.InvalidArgument):
            admin.rules.set(team, "main", **named)
    with pytest.raises(errors.NotFound):
        admin.rules.set(f"{team}missing", "main", no_force=True)
    for number in (*range(100), 0):
        admin.rules.set(team, f"b{number}", no_force=True)
    with pytest.raises(errors.ApiError, match="100 rules"):
        admin.rules.set(team, "main", no_force=True)


def test_a_listing_follows_the_repository(admin, writer, team):
    def paths(client, path):
        return [rule.path.removeprefix(team) for rule in client.rules.list(path, page_size=1)]

    admin.repositories.create(f"{team}a/app")
    for path in ("", "a/", "a/app", "a2/"):
        admin.rules.set(team + path, "main", no_force=True)
    assert paths(admin, f"{team}a/") == paths(writer, f"{team}a/app") == ["", "a/", "a/app"]
    with pytest.raises(errors.PermissionDenied):
        paths(writer, team)
    with pytest.raises(errors.PermissionDenied):
        writer.rules.set(f"{team}a/app", "main", no_delete=True)
    admin.repositories.rename(f"{team}a/app", f"{team}b")
    assert paths(admin, f"{team}b") == ["", "b"]
    deleted = admin.repositories.delete(f"{team}b")
    admin.repositories.create(f"{team}b")
    assert paths(admin, f"{team}b") == [""]
    assert deleted.repository_id not in paths(admin, "/")
