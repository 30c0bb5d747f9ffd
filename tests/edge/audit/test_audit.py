"""The audit shows an admin the changes, refusals and reads of a path, and nothing else."""

import collections
import dataclasses
import json
import logging
import time
from datetime import UTC, datetime

import pytest
from support.access import add_user, create, git_request, grant, mint, reading, revoke
from support.api.api_methods import ask, good, reads
from support.callbacks import NO, SECRET, serving_hook
from support.cli import runner
from support.edge import TOKEN
from support.git import refs_of
from support.grpc_api import push_history, serving_api
from support.pages import Browser
from support.ssh import running_ssh, with_key
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.rpc.edge.audit import audit_entries
from quorepo.v1 import event_pb2, ref_pb2, user_pb2


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(
        folder,
        git={"hidden_refs": ["refs/secret"]},
        callbacks={"allow_http": True, "allow_private": True},
    ) as api:
        add_user(api)
        yield api


def connect(api, token=TOKEN):
    return quorepo.Client(api.under_test.edge.config.listen.grpc, token=token)


def audit(api, path, caller=TOKEN, **options):
    with connect(api, caller) as client:
        return [record for page in client.audit.pages(path, **options) for record in page.records]


def next_millisecond():
    now_ms = time.time_ns() // 10**6
    eventually(lambda: time.time_ns() // 10**6 > now_ms)
    return datetime.now(UTC)


def test_audit_records_git_changes_reads_and_refusals_but_no_token(api, team, work, caplog):
    caplog.set_level(logging.ERROR)
    path, url = f"{team}/app", api.under_test.url
    writer, reader, outsider = add_user(api, "write"), add_user(api, "read"), add_user(api)
    oid = work.commit("first")
    work.git("push", url(path, writer.token), "main")
    refs_of(url(path, reader.token))
    tokens = [reader.token, outsider.token, "a-mistyped-token"]
    for token in tokens:
        work.git("push", url(f"{path}.git", token), "main:other", check=False)
    work.git("ls-remote", url(path, outsider.token), check=False)
    grant(api, "@anyone", "read", path)
    refs_of(f"http://{api.under_test.address}/{path}")
    api.under_test.settle()
    records = audit(api, path)
    assert {(r.kind, r.user, r.action, r.reason) for r in records} == {
        ("change", writer.user, "update", ""),
        ("change", writer.user, "grant", ""),
        ("change", "admin", "grant", ""),
        ("read", reader.user, "fetch", ""),
        ("read", "", "fetch", ""),
        ("refusal", reader.user, "push", "PERMISSION_DENIED"),
        ("refusal", outsider.user, "push", "PERMISSION_DENIED"),
        ("refusal", outsider.user, "fetch", "PERMISSION_DENIED"),
        ("refusal", "", "login", "UNAUTHENTICATED"),
    }
    assert [ref.new_oid for record in records for ref in record.refs] == [oid]
    assert {(r.node, r.via, r.client) for r in records if r.node} == {("n1", "http", "127.0.0.1")}
    assert {r.path for r in audit(api, "/", user=reader.user)} == {path}
    assert audit(api, path, writer.token) == [dataclasses.replace(r, token_id="") for r in records]
    for file in (api.under_test.edge.config.node.data_dir / "audit").iterdir():
        assert not any(token in file.read_text() for token in tokens)
        assert file.stat().st_mode & 0o077 == file.parent.stat().st_mode & 0o077 == 0


def test_refusals_of_a_rule_and_of_a_callback_name_the_ref_and_say_why(api, team, work):
    url = api.under_test.url(team)
    work.commit("first")
    work.git("push", url, "main", "main:kept")
    with connect(api) as client, serving_hook() as hook:
        client.rules.set(team, "refs/heads/kept", no_delete=True)
        work.git("push", url, ":kept", "main:allowed", check=False)
        client.callbacks.set(team, hook.url, secret=SECRET)
        hook.answer = lambda _asked: {**NO, "message": "not today"}
        work.git("push", url, "main:new", check=False)
    eventually(lambda: len(audit(api, team, kinds=["refusal"])) == 2)
    why = {ref.name: r.detail for r in audit(api, team, kinds=["refusal"]) for ref in r.refs}
    assert set(why) == {"refs/heads/kept", "refs/heads/new"}
    assert "rule" in why["refs/heads/kept"]
    assert "not today" in why["refs/heads/new"]
    assert SECRET not in str(audit(api, team))


def test_ssh_requests_are_recorded_and_flushed_when_the_node_stops(tmp_path, work):
    work.commit("first")
    with running_ssh(tmp_path) as ssh:
        work.git("push", ssh.url("app"), "main", environment=with_key(ssh.keys["write"]))
        reader = with_key(ssh.keys["read"])
        work.git("ls-remote", ssh.url("app"), environment=reader)
        work.git("push", ssh.url("app"), "main:other", environment=reader, check=False)
    for name, action in (("reads", "fetch"), ("refusals", "push")):
        line = json.loads((tmp_path / f"data/audit/{name}-00000001.jsonl").read_text())
        assert {
            "user": "reader",
            "action": action,
            "path": "app",
            "via": "ssh",
        }.items() <= line.items()


def test_every_read_of_the_api_is_counted(api, team, work):
    push_history(api, work, team)
    methods = [method for method in reads() if not method.name.endswith("Repositories")]
    for method in methods * 2:
        ask(api, method, good(method, team))
    counted = [r.action for r in audit(api, team, kinds=["read"]) for _ in range(r.count)]
    assert sorted(counted) == sorted(method.name for method in methods * 2)


def test_event_watch_is_audited_as_a_read_and_then_as_a_refusal_once_its_grant_is_revoked(
    api, team
):
    create(api, team)
    user = add_user(api, "read", team)
    metadata = (("authorization", f"Bearer {user.token}"),)
    call = api.events.Watch(event_pb2.WatchRequest(repository=team), metadata=metadata, timeout=60)
    next(call)
    assert [record.kind for record in audit(api, team, user=user.user)] == ["read"]
    revoke(api, user.user, team)
    eventually(lambda: audit(api, team, user=user.user, kinds=["refusal"]))


def test_folder_admin_sees_only_records_from_while_the_repository_was_in_the_folder(api, team):
    old, new, last = (f"{team}{end}/app" for end in ("", "2", "3"))
    admins = {path: add_user(api, "admin", path[:-3]).token for path in (old, new, last)}
    with connect(api) as client:
        repository_id = create(api, old)
        client.repositories.rename(old, new, allow_weaker=True)
        next_millisecond()
        client.repositories.delete(new)
        assert [r.action for r in audit(api, new, admins[new])] == ["rename", "delete"]
        next_millisecond()
        client.repositories.undelete(repository_id, path=last, allow_weaker=True)
    expected = {old: ["create", "rename"], new: ["delete", "rename"], last: ["undelete"]}
    for path, token in admins.items():
        for asked in (path, path[:-3]):
            found = [
                (r.action, r.path, r.detail) for r in audit(api, asked, token) if not r.subject
            ]
            assert sorted(found) == [(action, path, "") for action in expected[path]]
    assert [r.detail for r in audit(api, last) if r.detail] == [f"to {new}", f"from {old}"]
    successor_id = create(api, old)
    successor = add_user(api, "write")
    grant(api, successor.user, "admin", old)
    assert {record.repository_id for record in audit(api, old, successor.token)} == {successor_id}
    for path, token in (("/", admins[old]), (new[:-3], admins[old]), (last, successor.token)):
        with pytest.raises(errors.PermissionDenied):
            audit(api, path, token)
    with pytest.raises(errors.NotFound):
        audit(api, last, admins[old])


def test_a_fork_is_a_read_of_its_source(api, team):
    create(api, team)
    with connect(api) as client:
        client.repositories.fork(team, f"{team}-fork")
    assert [r.action for r in audit(api, team, kinds=["read"])] == ["ForkRepository"]


@pytest.mark.parametrize(
    "option", ["no_force", "max_repositories", "no_webhooks", "require_signatures"]
)
def test_a_refused_rule_is_recorded_with_its_path_and_pattern(api, team, option):
    """Each of these options travels in another field of the request."""
    writer = add_user(api, "write", f"{team}/")
    with connect(api, writer.token) as client, pytest.raises(errors.PermissionDenied):
        client.rules.set(f"{team}/", "main", **{option: 1})

    (record,) = eventually(lambda: audit(api, "/", user=writer.user))
    assert (record.kind, record.path, record.subject) == ("refusal", f"{team}/", "main")


@pytest.mark.parametrize("refs", [None, "main"])
def test_a_minted_token_is_recorded_with_its_path(api, team, refs):
    create(api, team)
    writer = add_user(api, "write", team)
    with connect(api, writer.token) as client:
        client.access.mint_token(team, write=True, refs=refs)

    (record,) = eventually(lambda: audit(api, "/", user=writer.user))
    assert (record.kind, record.path) == ("read", team)


def test_hidden_refs_stay_hidden_in_changes_and_in_refused_parts_of_a_batch(api, team, work):
    oid = work.commit("first")
    work.git("push", api.under_test.url(team), "main")
    request = {
        "repository": team,
        "updates": [{"name": b"refs/secret/a", "new_oid": oid, "expected_old_oid": ""}],
    }
    for _ in range(2):
        api.call(api.refs.BatchUpdateRefs, ref_pb2.BatchUpdateRefsRequest(requests=[request]))
    assert [r.kind for r in audit(api, team) if "refs/secret" in str(r)] == ["change", "refusal"]
    assert "secret" not in str(audit(api, team, add_user(api, "admin", team).token))


def test_user_and_since_filters_select_exactly_the_matching_records_across_pages(
    api, team, monkeypatch
):
    path, user = f"{team}/", add_user(api, "write")
    agent = mint(api, path, user.token, write=True, as_name="agent")
    create(api, f"{path}early", user.token)
    since = next_millisecond()
    for name, token in zip("abc", (agent, TOKEN, user.token), strict=True):
        create(api, path + name, token)
        reading(api, path + name, token)
    records = audit(api, path, since=since)
    assert [r.path for r in records if r.action == "create"] == [path + name for name in "abc"]
    assert records == sorted(records, key=lambda record: record.time)
    assert audit(api, path, since=since, page_size=1) == records
    monkeypatch.setattr(audit_entries, "_STEPS_MAX", 2)
    assert audit(api, path, since=since, user=user.user) == [
        r for r in records if r.user != "admin"
    ]
    assert audit(api, path, since=since, user=user.user[:-1]) == []
    with connect(api) as client:  # a scan of the older history would need many pages
        assert len(list(client.audit.pages(since=next_millisecond()))) == 1
    for wrong in ({"token": "abcd"}, {"page_size": -1}, {"kinds": ["all"]}):
        with pytest.raises(errors.InvalidArgument):
            audit(api, path, **wrong)


def test_the_command_prints_one_line_for_each_record(api, team, tmp_path):
    create(api, team)
    name = "refs/heads/a\n\x1b[2Jforged"
    request = ref_pb2.DeleteRefsRequest(repository=team, names=[name.encode()])
    api.refused(api.refs.DeleteRefs, request, add_user(api, "read").token)
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    result = run("audit", "--path", team, "--since", "1h ago")
    created, refused = result.stdout.splitlines()
    assert created.split()[1:] == ["change", "admin", "create", team]
    assert repr(name) in refused
    assert "refusals since 20" in result.stderr
    document = json.loads(run("audit", "--path", team, "--since", "all", "-o", "json").stdout)
    assert document["records"][1]["refs"][0]["name"] == name
    assert "kind: refusal" in run("audit", "--path", team, "-o", "yaml").stdout
    assert "is not a valid time" in run("audit", "--since", "soon").stderr


def test_a_merge_to_a_ref_is_recorded_with_that_ref(api, team, work):
    path, ref = f"{team}/app", "refs/merge-requests/1/merge"
    push_history(api, work, path)
    with connect(api) as client:
        assert client.operations.merge(path, "main", "main", to_ref=ref).outcome == "up_to_date"
    with (
        connect(api, add_user(api, "read").token) as client,
        pytest.raises(errors.PermissionDenied),
    ):
        client.operations.merge(path, "main", "main", to_ref=ref)
    api.under_test.settle()
    records = [r for r in audit(api, path) if [one.name for one in r.refs] == [ref]]
    assert sorted(record.kind for record in records) == ["change", "refusal"]


def test_a_token_id_selects_its_changes_reads_and_refusals(api, team, work, tmp_path):
    url = api.under_test.url
    first = add_user(api, "write", f"{team}/")
    second = api.call(api.users.CreateToken, user_pb2.CreateTokenRequest(user=first.user))
    work.commit("first")
    work.git("push", url(f"{team}/app", first.token), "main")
    work.git("push", url(f"{team}/app", second.token), "main:other")
    refs_of(url(f"{team}/app", mint(api, f"{team}/app", second.token)))
    work.git("ls-remote", url("elsewhere", second.token), check=False)
    api.under_test.settle()

    records = audit(api, "/", token_id=second.id)
    assert {r.token_id for r in records} == {second.id}
    assert [ref.name for r in records for ref in r.refs] == ["refs/heads/other"]
    assert {("read", "fetch"), ("refusal", "fetch")} <= {(r.kind, r.action) for r in records}
    assert {r.action for r in audit(api, "/", token_id=first.id, kinds=["change"])} == {
        "update",
        "grant",
    }

    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    lines = run("audit", "--token-id", second.id).stdout.splitlines()
    assert [f"token {second.id}" in line for line in lines] == [True] * len(records)


@pytest.mark.parametrize("end", ["revoked", "user removed", "expired", "maker revoked"])
def test_a_refused_token_is_named_in_the_audit_and_not_to_the_client(api, team, end, monkeypatch):
    user = add_user(api, "write")
    create(api, team)
    token = mint(api, team, user.token) if end == "maker revoked" else user.token
    with connect(api) as client:
        if end == "user removed":
            client.users.remove(user.user)
        elif end == "expired":
            user = client.users.create_token(user.user, ttl_s=60)
            token = user.token
            later_ms = api.under_test.edge.replica.directory.now_ms() + 120_000
            monkeypatch.setattr(api.under_test.edge.replica.directory, "now_ms", lambda: later_ms)
        else:
            client.users.revoke_token(user.user, user.id)

    answer = git_request(api, token, f"/{team}/info/refs?service=git-upload-pack")
    assert answer.status == 401
    assert user.user.encode() not in answer.body
    (record,) = audit(api, "/", token_id=user.id, kinds=["refusal"])
    assert (record.action, record.client) == ("login", "127.0.0.1")
    assert record.user == ("" if end == "user removed" else user.user)


def test_audit_token_ids_reveal_nothing_about_a_secret_token(api, team):
    owner = add_user(api, "admin", f"{team}/")
    create(api, f"{team}/app")
    git_request(api, "a-password", f"/{team}/app/info/refs?service=git-upload-pack")
    assert [r.token_id for r in audit(api, f"{team}/")] == ["", "", ""]

    with pytest.raises(errors.PermissionDenied):
        audit(api, f"{team}/", owner.token, token_id=owner.id)
    with pytest.raises(errors.InvalidArgument) as raised:
        audit(api, "/", token_id=owner.token)
    assert owner.token not in str(raised.value)


def test_no_op_grants_and_sign_outs_are_recorded_as_reads(api, team):
    path = f"{team}/app"
    create(api, path)
    boss = add_user(api, "admin", f"{team}/")
    for scope in (path, f"{team}/") * 3:
        grant(api, "@devs", "read", scope, boss.token)
    Browser(api.under_test.address).sign_in(boss.token).post("/-/sign-out")

    shown = collections.Counter()
    for record in audit(api, "/", user=boss.user):
        if record.action in ("grant", "sign-out", "sign-out set"):
            shown[record.kind, record.action, record.path, record.detail] += record.count
            assert record.action != "grant" or (record.subject, record.token_id) == (
                "@devs",
                boss.id,
            )
    assert shown == {
        ("change", "grant", path, "read"): 1,
        ("change", "grant", f"{team}/", "read"): 1,
        ("read", "grant", path, "read (unchanged)"): 2,
        ("read", "grant", f"{team}/", "read (unchanged)"): 2,
        ("read", "sign-out", "", ""): 1,
    }
