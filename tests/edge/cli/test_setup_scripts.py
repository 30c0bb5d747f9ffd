"""Setup scripts can run twice, and side by side: `--exist-ok` and `--save-token`."""

import json
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jwt
import pytest
from support import cli
from support.access import add_user, unique
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.issuers import KEYS
from support.nodes.manual_pages import chapter
from support.ssh import make_key

from quorepo import errors
from quorepo.rpc.cli.common import existing
from quorepo.rpc.client.synchronous.users import Users


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    allowed = {"allow_http": True, "allow_private": True}
    folder = tmp_path_factory.mktemp("node") / "data"
    make_key(folder.parent / "signing-key")
    git = {"signing_key_file": folder.parent / "signing-key"}
    with serving_api(folder, imports=allowed, callbacks=allowed, git=git) as api:
        yield api


@pytest.fixture
def url(api):
    """The edge itself stands in for every other server."""
    return f"http://{api.under_test.edge.config.listen.http}"


@pytest.fixture
def run(tmp_path, endpoint, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("hook.secret").write_text("s" * 20)
    Path("other.secret").write_text("t" * 20)
    Path("authorization").write_text(f"Bearer {TOKEN}")
    Path("alice.pub").write_text(make_key(tmp_path / "key"))

    def run(line, code=0, token=TOKEN):
        result = cli.runner(tmp_path, endpoint)(*shlex.split(line), QUOREPO_TOKEN=token)
        assert result.exit_code == code, (line, result.stderr, result.exception)
        return result

    return run


def test_the_second_run_of_the_manuals_script_changes_nothing(run, client, url):
    key = jwt.algorithms.OKPAlgorithm.to_jwk(KEYS["EdDSA"]().public_key())
    Path("ci.jwks").write_text(f'{{"keys": [{key}]}}')
    script = re.search(r"```sh\n(.*?)```", chapter("access.md", "Setup scripts"), re.DOTALL)[1]

    # A reader may have run the examples of rules, and this page's earlier ones.
    run("repo create team/app --default-branch main")
    run("user add alice")
    rules = (Path(__file__).parents[3] / "docs/rules.md").read_text(encoding="utf-8")
    for line in re.findall(r"^quorepo (.*)", rules, re.MULTILINE):
        run(line)
    run("user disable alice")
    Path("carol.pub").write_text(make_key(Path("carol").absolute()))

    def state_after_a_run():
        for line in re.sub(r"https://\w+\.example", url, script).splitlines():
            run(line.removeprefix("quorepo "))
        users = map(client.users.get, ("bob", "carol"))
        return [
            [(user.create_time, user.groups, user.tokens, user.keys) for user in users],
            *(list(kind.list()) for kind in (client.repositories, client.access, client.rules)),
            client.access.issuers(),
            [webhook.id for webhook in client.webhooks.list()],
            [(mirror.path, mirror.url) for mirror in client.mirrors.list()],
            {file: (file.read_text(), file.stat().st_mtime_ns) for file in Path().glob("*.token*")},
        ]

    first = state_after_a_run()
    assert all(first)
    assert state_after_a_run() == first
    assert [user.name for user in client.users.list(group="developers")] == ["bob", "carol"]
    assert Path("bob.token").stat().st_mode & 0o777 == 0o600
    run("user show bob", token=Path("bob.token").read_text().strip())


# A command; its options; the same in another spelling; other options; what differs then.
CASES = {
    "user": (
        "user add {team}-2", "--role read", "--ttl 365d", "--role WRITE --ttl 1d --label x",
        "--role is read, not write; --label is unset, not x; --ttl is 365d, not 1d",
    ),
    "key": ("user key add {team} alice.pub", "--label a", "--label=a", "--label b", "is a, not b"),
    "repository": (
        "repo create", "{team}/new --default-branch dev --expires-in 1d --object-format sha1",
        "{team}/new.git --default-branch refs/heads/dev --expires-in 24h",
        "{team}/new --object-format sha256",
        "--object-format is sha1, not sha256; --expires-in is 1d, not never",
    ),
    "fork": (
        "repo fork --expires-in 1h", "{team}/app {team}/new", "{team}/app.git {team}/new",
        "{team}/new {team}/new", "fork source is",
    ),
    "webhook": (
        "webhook add {team}/ --secret-file hook.secret", "{url}/x?hush --ref a --ref heads/b",
        "{url}/x?hush2 --ref refs/heads/b --ref a --event push --secret-file other.secret",
        "{url}/x?hush", "--ref is refs/heads/a refs/heads/b refs/tags/a, not *",
    ),
    "mirror": (
        "mirror add {team}/new {url}/{team}/app.git --authorization-file authorization", "--pull",
        "--pull --every 5m --ref tags/* --ref refs/heads/*", "--push --overwrite",
        "direction is pull, not push; --overwrite is no, not yes",
    ),
    "cache": (
        "mirror add {team}/cache/ --pull --only a/*", "{url}/x --forge-decides --only b/*",
        "{url}/x/ --only b/* --forge-decides --on-demand --refuse-stale --wait 10s --ref *",
        "{url}/x --forge-decides", "--only is a/* b/*, not a/*",
    ),
}  # fmt: skip


@pytest.mark.parametrize("kind", CASES)
def test_exist_ok_succeeds_only_if_the_existing_settings_are_equal(
    run, client, team, url, kind, monkeypatch
):
    command, first, same, other, difference = (x.format(team=team, url=url) for x in CASES[kind])
    client.users.add(team)
    client.repositories.create(f"{team}/app")
    run(f"{command} {first} --exist-ok")
    again = run(f"{command} {same} --exist-ok")
    assert existing.UNCHANGED in again.stdout + again.stderr
    refused = run(f"{command} {other} --exist-ok", 1).stderr
    assert difference in refused
    assert "hush" not in refused

    # The loser of a race finds nothing at its first look.
    looks = iter([lambda *_: None, existing._find_same])
    monkeypatch.setattr(existing, "_find_same", lambda *given: next(looks)(*given))
    lost = run(f"{command} {same} --exist-ok")
    assert existing.UNCHANGED in lost.stdout + lost.stderr


def test_concurrent_adds_of_one_unique_webhook_create_it_once_and_refuse_the_rest(
    client, team, url
):
    with ThreadPoolExecutor(4) as pool:
        options = {"secret": "s" * 20, "unique": True}
        calls = [pool.submit(client.webhooks.add, f"{team}/", url, **options) for _ in range(4)]
    assert sum(isinstance(call.exception(), errors.AlreadyExists) for call in calls) == 3
    assert len(list(client.webhooks.list(f"{team}/"))) == 1


def test_exist_ok_does_not_mistake_a_subfolders_webhook_for_the_folders(run, client, team, url):
    for path in f"{team}/below/", f"{team}/":
        run(f"webhook add {path} {url} --secret-file hook.secret --exist-ok")
    assert len(list(client.webhooks.list(f"{team}/"))) == 2


def test_exist_ok_does_not_reveal_settings_of_an_unreadable_repository(run, api, client, team):
    client.repositories.create(f"{team}/app", object_format="sha256")
    token = add_user(api, "write", "elsewhere/").token
    assert "sha256" not in run(f"repo create {team}/app --exist-ok", 1, token).stderr


def test_exist_ok_accepts_an_existing_signing_key_only_for_the_same_user(run, client):
    key = pytest.importorskip("pysequoia").Tsk.generate("ada")
    Path("ada.asc").write_text(str(key.extract_certificate()))
    ada, eve = (client.users.add(unique("user")).user for _ in range(2))
    line = f"user key add {ada} ada.asc --exist-ok -o json"
    assert json.loads(run(line).stdout)["id"] == json.loads(run(line).stdout)["id"]
    run(line.replace(ada, eve), 1)


def test_save_token_never_overwrites_a_file_or_writes_one_for_an_existing_user(run, client, team):
    line = f"user add {team} --exist-ok --save-token"
    assert "never overwritten" in run(f"{line} hook.secret", 1).stderr
    assert "cannot write" in run(f"{line} no/folder", 1).stderr
    client.users.add(team)  # neither attempt has added it
    assert "none of its valid tokens" in run(f"{line} hook.secret", 1).stderr
    assert Path("hook.secret").read_text() == "s" * 20
    missing = run(f"{line} token -o json")
    assert json.loads(missing.stdout) == {"name": team}
    assert "token does not exist" in missing.stderr
    run(f"user add {team} --save-token token", 1)
    assert not list(Path().glob("token*"))
    assert run(f"user add {team} --exist-ok").stdout == ""


@pytest.mark.parametrize("option", ["--exist-ok", "--request-id {}"])
def test_save_token_recovers_the_token_after_a_lost_response(run, team, monkeypatch, option):
    def lose_answer(*given, add=Users.add, **options):
        add(*given, **options)
        raise errors.OutcomeUnknown("lost", conclusion="unknown", request_id=options["request_id"])

    line = f"user add {team} --save-token token"
    with monkeypatch.context() as patch:
        patch.setattr(Users, "add", lose_answer)
        request_id = re.search(r"--request-id (\S+)", run(line, 4).stderr)[1]
    run(f"{line} {option.format(request_id)}")
    assert list(Path().glob("token*")) == [Path("token")]
    run(f"user show {team}", token=Path("token").read_text().strip())


def test_save_token_uses_another_file_if_the_target_appears_meanwhile(run, team, monkeypatch):
    def take_name(*given, add=Users.add, **options):
        Path("token").write_text("other")
        return add(*given, **options)

    monkeypatch.setattr(Users, "add", take_name)
    message = run(f"user add {team} --save-token token", 7).stderr
    [pending] = Path().glob("token.*")
    assert str(pending) in message
    assert Path("token").read_text() == "other"
    run(f"user show {team}", token=pending.read_text().strip())


def test_a_mistyped_member_leaves_the_group_unchanged(run, client, team):
    client.users.add(team)
    assert "'nobody' does not exist" in run(f"user group add @g {team} nobody", 1).stderr
    assert client.users.get(team).groups == ()


def test_a_refusal_says_that_a_user_is_only_in_the_users_file(run, team):
    for line in (f"access grant {{}} read {team}/", "user key add {} alice.pub"):
        assert "quorepo user add admin" in run(line.format("admin"), 1).stderr
        assert "'nobody' does not exist" in run(line.format("nobody"), 1).stderr


@pytest.mark.parametrize("line", ["user group add @g {}", "user group add @g {0} {0}"])
def test_user_of_the_users_file_joins_a_group_and_gains_no_credential_or_role(
    api, run, client, team, line, monkeypatch
):
    monkeypatch.setitem(api.under_test.edge.base.users_file.users.roles, team, "read")
    run(line.format(team))
    user = client.users.get(team)
    assert user.groups == ("@g",)
    assert not user.tokens
    assert f"{team} " not in run("access list /").stdout
    assert "'nobody' does not exist" in run(line.format("nobody"), 1).stderr


# Last, because the edge's clock does not go back.
def test_an_ssh_key_is_renewed_only_once_it_has_expired(run, client, team, monkeypatch):
    line, made, real_ns = (
        f"user key add {team} alice.pub --exist-ok",
        client.users.add(team),
        time.time_ns,
    )
    run(line, token=made.token)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    for days, expire_time in (360, made.expire_time), (370, None):
        monkeypatch.setattr(time, "time_ns", lambda days=days: real_ns() + days * 86_400 * 10**9)
        run(line)
        assert [key.expire_time for key in client.users.get(team).keys] == [expire_time]
