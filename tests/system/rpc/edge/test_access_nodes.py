"""Users and revocations on three real nodes, also nodes that are stopped, cut off or wiped."""

import base64
import contextlib
import json
import os
import shutil
import signal
import subprocess
import tarfile
import time

import grpc
import pytest
from support.api.api_calls import call_at, invoke
from support.api.once import ACCESS, request_of
from support.callbacks import SECRET, serving_hook
from support.demo import Demo, standing_still
from support.git import WorkTree, git
from support.nodes.demo_access import PATH, bundle_url, download, git_status, new_user, push_app
from support.nodes.membership import lead, restart_log, wipe
from support.oidc import AUDIENCE, serving_provider
from support.ssh import make_key, needs_openssh, ssh_command
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.common.tokens import token_digest
from quorepo.rpc.edge.access.users_file import load_users
from quorepo.rpc.edge.health.assessment import assess
from quorepo.storage.disk.layout import GroupLayout
from quorepo.v1 import event_pb2, event_pb2_grpc

pytestmark = pytest.mark.system

SETTINGS = (
    *("--set", "git.serve_without_majority=true"),
    *("--set", "callbacks.allow_http=true", "--set", "callbacks.allow_private=true"),
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("access")
    make_key(folder / "key")
    demo = Demo(folder / "demo", "--ssh-key", str(folder / "key.pub"), *SETTINGS)
    demo.wrapper = ["env", "QUOREPO_LOG__LEVEL=debug"]
    with demo:
        push_app(demo, folder / "work")
        yield demo


@pytest.fixture
def demo(shared):
    """The module's cluster, once it has recovered from the previous test."""
    for name in shared.nodes:
        wait_for_problems(shared, name)
    return shared


def status(demo, node):
    try:
        return call_at(demo, node, "ClusterService/GetStatus")
    except grpc.RpcError as error:
        raise AssertionError(error) from error  # `eventually` asks again


def problems(demo, node):
    return {problem.kind: problem.what for problem in assess(status(demo, node)).problems}


def wait_for_problems(demo, node, *kinds):
    def found():
        told = problems(demo, node)
        assert set(told) == set(kinds)
        return [told]

    return eventually(found)[0]


def wait_for_status(demo, node, token, wanted):
    eventually(lambda: git_status(demo, node, token) == wanted, what=f"{wanted} at {node}")


def restart(demo, name, **environment):
    demo.kill(name)
    demo.restart(name, **environment)


def revoke(demo, user):
    return call_at(demo, "n1", "UserService/RevokeToken", user=user.user, id=user.id)


def frozen(demo, *names):
    cores = [demo.child_pid(name, "core") for name in names]
    assert all(cores)
    # On a slow machine a test outlasts the time after which a supervisor replaces a hung core.
    return standing_still(cores + [demo.nodes[name].pid for name in names])


def test_rotated_oidc_key_fetched_by_one_node_works_on_all_while_the_issuer_is_down(demo):
    client = quorepo.Client(demo.nodes["n1"].grpc, token=demo.token)
    with serving_provider() as ci, client:
        client.access.add_oidc_issuer(ci.name, ci.url, audience=AUDIENCE)
        client.access.bind(ci.name, "read", claims={"repository_id": "74"}, repositories=PATH)
        withdrawn = ci.token()
        ci.rotate()
        assert git_status(demo, "n2", ci.token()) == 200
        ci.documents.clear()
        for node in demo.nodes:
            assert git_status(demo, node, ci.token()) == 200
            assert git_status(demo, node, withdrawn) == 401
        client.access.remove_issuer(ci.name)


def test_push_callback_can_read_the_pending_push_on_each_node(demo, tmp_path):
    work, read = WorkTree(tmp_path / "work"), {}

    def answer(asked):
        if asked["kind"] == "push":
            with quorepo.Client(asked["endpoint"], token=asked["token"]) as client:
                read[asked["endpoint"]] = client.blobs.file("forge/app", "file").data
        return {"allow": True, "user": "ann", "operations": ["write", "create"]}

    with serving_hook() as hook:
        hook.answer = answer
        callback = {"path": "forge/", "url": hook.url, "timeout_s": 60, "authenticates": True}
        call_at(demo, "n1", "CallbackService/SetCallback", callback=callback, secret=SECRET)
        for name, size in zip(demo.nodes, (500_000, 10, 500_000), strict=True):
            call_at(demo, name, "CallbackService/ListCallbacks")  # a slow node has it after this
            work.commit(name, {"file": (content := os.urandom(size))})
            work.git("push", demo.url(name, "forge/app").replace(demo.token, "anns"), "main")
            assert read[demo.nodes[name].grpc] == content
        call_at(demo, "n1", "CallbackService/RemoveCallback", path="forge/")


def test_access_change_applies_at_once_on_every_node_not_reported_as_behind(demo):
    asked: set[str] = set()
    for node in [*demo.nodes] * 3:
        user = new_user(demo, node)
        for other in demo.nodes.keys() - set(user.change.nodes_behind):
            assert git_status(demo, other, user.token) == 200
            asked |= {other} - {node}
        for other in demo.nodes.keys() - set(revoke(demo, user).nodes_behind):
            assert git_status(demo, other, user.token) == 401
    assert asked == set(demo.nodes)


def test_retried_access_change_gets_the_same_response_on_every_node(demo):
    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
        for name, case in ACCESS.items():
            call, answers = request_of(name, client, PATH, demo), []
            for node in demo.nodes.values():
                with grpc.insecure_channel(node.grpc) as channel:
                    answers.append(case.told(invoke(channel, demo.token, call)))
            assert answers == [answers[0]] * 3, name
        for mirror in list(client.mirrors.list()):  # they fail, and would spoil the health
            client.mirrors.remove(mirror.path, mirror.url)


def test_a_revocation_ends_a_watch_and_a_bundle_url_on_another_node(demo):
    user = new_user(demo, "n2")
    url = bundle_url(demo, "n2", user.token)
    assert download(demo, "n3", url) == 200
    with grpc.insecure_channel(demo.nodes["n2"].grpc) as channel:
        stream = event_pb2_grpc.EventServiceStub(channel).Watch(
            event_pb2.WatchRequest(),
            metadata=(("authorization", f"Bearer {user.token}"),),
            timeout=PATIENCE_S,
        )
        next(stream)
        revoke(demo, user)
        with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
            list(stream)
    assert download(demo, "n3", url) == 403


@needs_openssh
def test_removing_an_ssh_key_ends_its_open_connection_on_another_node(demo, tmp_path):
    user, key = new_user(demo).user, tmp_path / "key"
    added = call_at(demo, "n2", "UserService/AddKey", user=user, public_key=make_key(key))
    address = status(demo, "n2").nodes[1].ssh_address
    command = [*ssh_command(key), f"ssh://git@{address}", f"git-upload-pack '{PATH}'"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as ssh:
        assert ssh.stdout is not None
        assert b"HEAD" in ssh.stdout.readline()
        call_at(demo, "n1", "UserService/RemoveKey", user=user, id=added.id)
        assert ssh.wait(timeout=PATIENCE_S) != 0
    # It was not the limit on idle connections.
    eventually(lambda: any("access ended" in line and user in line for line in logs(demo)))


def logs(demo):
    return "".join(path.read_text() for path in log_files(demo)).splitlines()


def log_files(demo):
    return [demo.directory.with_suffix(".out"), *demo.directory.parent.rglob("*.log")]


def test_last_use_date_of_a_token_replicates_to_other_nodes(demo):
    user = new_user(demo, "n2")

    def last_use():
        return call_at(demo, "n1", "UserService/GetUser", user=user.user).tokens[0].last_use_day

    assert last_use() == ""
    first_day = time.strftime("%F", time.gmtime(time.time() - 60))  # log time may lag
    assert git_status(demo, "n2", user.token) == 200
    assert first_day <= eventually(last_use) <= time.strftime("%F", time.gmtime())


def test_secrets_are_stored_in_private_directories_and_appear_in_no_output(demo, tmp_path):
    user, data_dir = new_user(demo), demo.nodes["n1"].data_dir
    call_at(demo, "n1", "AccessService/RotateSigningKey")
    callback = {"path": "never-asked/", "url": demo.nodes["n1"].http}
    call_at(demo, "n1", "CallbackService/SetCallback", callback=callback, secret=SECRET)
    minted = call_at(demo, "n1", "AccessService/MintToken", user.token, path=PATH).token
    url = bundle_url(demo, "n1", minted)
    assert download(demo, "n1", url) == 200
    with contextlib.closing(StateReader(GroupLayout(data_dir, 0))) as reader:
        [key] = reader.read(access.signing_key)
    holders = set()
    for file in data_dir.rglob("*"):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            if key in (content := file.read_bytes()) or SECRET.encode() in content:
                holders.add(file.parent)
    assert {data_dir / "groups/0"} <= holders <= {data_dir / "groups/0", data_dir / "journal"}
    assert [folder for folder in holders if folder.stat().st_mode & 0o077] == []

    verified = demo.cli("cluster", "verify", "-o", "json")
    demo.cli("cluster", "debug-bundle", "--file", str(tmp_path / "debug.tar.gz"))
    shown = [verified.stdout, verified.stderr, *logs(demo)]
    with tarfile.open(tmp_path / "debug.tar.gz") as archive:
        shown += [part.read().decode() for part in map(archive.extractfile, archive) if part]
    text = "\n".join(shown)
    assert "RotateSigningKey" in text
    secrets = [SECRET, user.token, minted, url.rpartition("=")[2]]
    for raw in (key, load_users(demo.directory / "secrets/tokens").digest):
        assert raw not in status(demo, "n1").SerializeToString()
        secrets += [raw.hex(), base64.b64encode(raw).decode(), repr(raw)[2:-1]]
    assert [secret for secret in secrets if secret in text] == []


def test_unreachable_node_is_reported_as_behind_and_a_wiped_node_gets_users_by_snapshot(demo):
    for _ in range(RaftConfig.replayed_entries_max):  # a shorter log would be replayed
        new_user(demo)
    lead(demo, "n1", ask="n1")
    with frozen(demo, "n3"):
        revoked = new_user(demo)
        assert "n3" in revoked.change.nodes_behind
    wait_for_status(demo, "n3", revoked.token, 200)
    demo.kill("n3")
    try:
        user = new_user(demo)
        assert "n3" in call_at(demo, "n1", "UserService/RemoveUser", user=revoked.user).nodes_behind
        minted = call_at(demo, "n1", "AccessService/MintToken", path=PATH).token
        wipe(demo, "n3")
    finally:
        demo.restart("n3")
    answers = set()

    def lets_in():
        answers.add(git_status(demo, "n3", user.token))
        return 200 in answers

    eventually(lets_in)
    assert answers <= {200, 503}, "git forgets its token after a 401"
    eventually(lambda: 'msg="snapshot installed" group=0 ' in restart_log(demo, "n3"))
    wait_for_status(demo, "n3", minted, 200)
    wait_for_status(demo, "n3", revoked.token, 401)


def test_differing_tokens_files_are_reported_and_a_user_listed_in_one_cannot_be_disabled(demo):
    file = demo.directory / "secrets/tokens-of-n2"
    shutil.copy(demo.directory / "secrets/tokens", file)
    digest = token_digest(demo.token).hex()
    same = file.read_text().replace(f'"{demo.token}"', f'{{role = "admin", sha256 = "{digest}"}}')
    assert same != file.read_text()
    user, token = new_user(demo), "a-token-that-only-n2-knows"
    restart(demo, "n2", QUOREPO_AUTH__TOKENS_FILE=str(file))
    wait_for_problems(demo, "n2")
    try:
        file.write_text(f'{same}\n{user.user} = "{token}"\n')
        told = wait_for_problems(demo, "n1", "users_files_differ")
        assert "on n1, n3; another on n2" in told["users_files_differ"]
        file.write_text("no TOML")
        told = wait_for_problems(demo, "n1", "users_files_differ", "users_file_unusable")
        assert "of n2" in told["users_file_unusable"]
        assert [git_status(demo, node, token) for node in ("n1", "n2")] == [401, 200]

        def refusal():  # a call goes through if n2 is too slow to answer
            try:
                call_at(demo, "n1", "UserService/DisableUser", user=user.user)
            except grpc.RpcError as error:
                return str(error)
            return ""

        assert "in on n2; nothing was changed" in eventually(refusal)
    finally:
        file.write_text(same)
    wait_for_problems(demo, "n1")
    call_at(demo, "n1", "UserService/RemoveUser", user=user.user)
    assert git_status(demo, "n2", token) == 401


def test_health_reports_differing_hidden_refs_and_other_nodes_hide_them_too(demo, tmp_path):
    def is_listed():
        return "refs/embargo/fix" in git("ls-remote", demo.url("n1", "embargo")).stdout

    work = WorkTree(tmp_path)
    work.commit("fix")
    work.git("push", demo.url("n1", "embargo"), "HEAD:refs/embargo/fix")
    try:
        restart(demo, "n2", QUOREPO_GIT__HIDDEN_REFS='["refs/embargo"]', QUOREPO_LOG__SLOW_S="9")
        demo.cli("node", "wait", "n2", node="n2")
        told = wait_for_problems(demo, "n1", "settings_differ")["settings_differ"]
        assert told == "git.hidden_refs differs between nodes (one value on n1, n3; another on n2)"
        assert "refs/embargo" not in str(call_at(demo, "n2", "ClusterService/GetStatus"))
        eventually(lambda: not is_listed(), what="n1 hides what n2 hides")
    finally:
        restart(demo, "n2")
    eventually(is_listed, what="n1 shows the ref again")
    wait_for_problems(demo, "n1")


def test_partitioned_node_uses_its_last_known_users_and_later_only_its_tokens_file(demo):
    user = new_user(demo)
    wait_for_status(demo, "n1", user.token, 200)

    def age_ms():
        return status(demo, "n1").nodes[0].serving.access_age_ms

    with frozen(demo, "n2", "n3"):
        cut = time.time()
        eventually(age_ms)
        wait_for_status(demo, "n1", user.token, 200)
        assert git_status(demo, "n1", "quorepo_perhaps-made-meanwhile") == 503
        restart(demo, "n1")
        wait_for_status(demo, "n1", user.token, 200)
        # Not by the age before the restart: that is up to five seconds too high.
        cut_off_s = time.time() - cut
        assert cut_off_s * 1000 - 2 <= age_ms(), "the age goes on"
        assert "file_users_only" not in problems(demo, "n1")

        restart(demo, "n1", QUOREPO_AUTH__STALE_MAX_S=str(cut_off_s))
        wait_for_status(demo, "n1", demo.token, 200)
        assert git_status(demo, "n1", user.token) == 503
        assert "n1 has not reached a majority" in problems(demo, "n1")["file_users_only"]
        assert "users and grants may be" in " ".join(demo.cli("status").stdout.split())
        assert "\nquorepo_access_age_seconds 0.0" not in demo.metrics("n1")
    wait_for_status(demo, "n1", user.token, 200)
    wait_for_problems(demo, "n1")


def test_recovery_from_an_old_copy_reports_the_date_of_its_users_and_grants(tmp_path):
    with Demo(tmp_path / "demo", nodes=1) as demo:
        push_app(demo, tmp_path / "work")
        user, data_dir = new_user(demo), demo.nodes["n1"].data_dir
        added = call_at(demo, "n1", "UserService/GetUser", user=user.user).create_time
        os.kill(demo.nodes["n1"].pid, signal.SIGTERM)
        eventually(lambda: not demo.nodes["n1"].alive())
        shutil.copytree(data_dir, tmp_path / "copy")
        copied_ms = time.time() * 1000
        demo.restart("n1")
        wait_for_status(demo, "n1", user.token, 200)
        revoke(demo, user)
        cluster_id = status(demo, "n1").cluster_id
        demo.process_of("n1").terminate()
        demo.process_of("n1").wait(PATIENCE_S)
        shutil.rmtree(data_dir)
        shutil.move(tmp_path / "copy", data_dir)

        recover = ("cluster", "recover", "--config", str(demo.directory / "config/n1.toml"))
        forced = (*recover, "--force", "--cluster-name", cluster_id, "-o", "json")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("QUOREPO_FAILPOINTS", "recover.before_identity=kill")
            assert demo.cli(*forced, check=False).returncode == -signal.SIGKILL
        done = demo.cli(*forced)
        assert "users, grants and revocations are as of 2" in done.stderr
        assert added.ToMilliseconds() <= json.loads(done.stdout)["access_as_of_ms"] <= copied_ms
        demo.restart("n1")
        wait_for_status(demo, "n1", user.token, 200)
        revoke(demo, user)
        assert git_status(demo, "n1", user.token) == 401
