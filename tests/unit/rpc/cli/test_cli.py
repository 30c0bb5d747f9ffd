"""The command line against a stub of the gRPC API: output, exit codes, and what is said on
failure."""

import json
import socket
import uuid
from pathlib import Path

import grpc
import pytest
from support.cli import TOKEN, Run, Stub, serving

import quorepo
from quorepo.rpc.cli import main as cli_main
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import EXIT_UNKNOWN, Failure
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.node.change_dialog import _wait, refuse_impossible
from quorepo.storage.errors import (
    AlreadyExists,
    NotFound,
    OutcomeUnknown,
    QuorepoError,
    Unauthenticated,
    Unavailable,
)
from quorepo.v1 import cluster_pb2


def test_status_as_json_has_nodes_and_groups_with_leaders_by_name(run: Run) -> None:
    result = run("status", "-o", "json")
    assert result.exit_code == 0, result.output
    document = json.loads(result.stdout)
    assert set(document) == {"cluster_id", "answered_by", "level", "nodes", "groups"}
    assert (document["cluster_id"], document["answered_by"]) == ("c1", "n1")
    assert [node["name"] for node in document["nodes"]] == ["n1", "n2"]
    assert document["nodes"][0]["ready"]
    assert not document["nodes"][1]["reachable"]
    first, second = document["groups"]
    assert (first["group"], first["leader"]) == (1, "n1")
    assert (first["term"], first["commit_index"]) == (4, 17)
    replica = first["replicas"][0]
    assert (replica["node"], replica["role"], replica["applied_index"]) == ("n1", "leader", 17)
    assert second["leader"] is None


def test_status_table_names_the_problems(run: Run) -> None:
    result = run("status")
    assert result.exit_code == 0
    assert "not reachable" in result.stdout
    assert "leader" in result.stdout
    assert "group 2: no leader" in result.stderr


def test_hints_of_status_fit_80_columns_and_keep_commands_whole(run: Run) -> None:
    hints = run("status").stderr
    assert "\n    " in hints
    assert max(map(len, hints.splitlines())) <= 80
    assert "systemctl start quorepo" in hints


@pytest.mark.parametrize("command", [("repo", "info", "x"), ("status",)])
@pytest.mark.parametrize(
    ("error", "ending"),
    [
        (NotFound("no x", missing="repository"), "next: quorepo repo list"),
        (NotFound("repository x lacks y", missing="ref"), "next: quorepo ref list PATH"),
        (NotFound("no x; nothing was changed"), "quorepo: no x"),
    ],
)
def test_not_found_hint_depends_on_the_kind_of_missing_resource(
    run: Run, stub: Stub, command: tuple[str, ...], error: NotFound, ending: str
) -> None:
    stub.error = error
    assert run(*command).stderr.splitlines()[-1] == ending


def test_impossible_membership_change_suggests_cluster_health_only_if_quorum_is_lost() -> None:
    plan = cluster_pb2.MembershipPlan(impossible=["any words"])
    for tolerates, hint in (0, ""), (-1, "quorepo cluster health"):
        plan.groups.add().before.tolerates = tolerates
        with pytest.raises(Failure) as refused:
            refuse_impossible(plan)
        assert refused.value.next_step == hint


@pytest.mark.parametrize("position", ["before", "after"])
def test_options_stand_before_or_after_the_subcommand(run: Run, stub: Stub, position: str) -> None:
    options = ["--endpoint", stub.address, "-o", "json"]
    arguments = [*options, "status"] if position == "before" else ["status", *options]
    result = run(*arguments, QUOREPO_ENDPOINT="127.0.0.1:1")
    assert result.exit_code == 0
    json.loads(result.stdout)


def test_the_token_may_come_from_a_file(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text(f"{TOKEN}\n")
    assert run("status", "--token-file", str(path), QUOREPO_TOKEN="").exit_code == 0
    result = run("status", "--token-file", str(tmp_path / "absent"))
    assert result.exit_code == 2
    assert "cannot read the token file" in result.stderr


def test_command_without_a_token_exits_2_and_sends_no_request(run: Run, stub: Stub) -> None:
    result = run("repo", "list", QUOREPO_TOKEN="")
    assert result.exit_code == 2
    assert "nothing was tried" in result.stderr
    assert "QUOREPO_TOKEN" in result.stderr
    assert stub.requests == []


def test_all_pages_of_a_listing_are_shown(run: Run) -> None:
    result = run("repo", "list", "-o", "json")
    assert [r["path"] for r in json.loads(result.stdout)] == ["team/r0", "team/r1", "team/r2"]
    table = run("repo", "list").stdout
    assert all(f"team/r{n}" in table for n in range(3))


def test_a_repository_is_created_shown_and_deleted(run: Run, stub: Stub) -> None:
    result = run("repo", "create", "team/r0", "--default-branch", "trunk")
    assert (result.exit_code, result.stdout) == (0, "created team/r0\n")
    assert stub.requests[-1].default_branch == b"trunk"
    assert uuid.UUID(stub.requests[-1].request_id)
    assert json.loads(run("repo", "info", "team/r0", "-o", "json").stdout)["revision"] == "1.0"
    assert "refs/heads/main" in run("repo", "info", "team/r0").stdout
    result = run("repo", "delete", "team/r0", "--yes")
    assert (result.exit_code, result.stdout) == (0, "deleted team/r0\n")


def test_repo_info_adds_human_readable_lines_only_to_the_table(run: Run) -> None:
    lines = [" ".join(line.split()) for line in run("repo", "info", "team/r0").stdout.splitlines()]
    assert {"pack_bytes 3145728", "lfs_bytes 1536", "past_open False"} <= set(lines)
    assert lines[-2:] == [
        "size 3.0 MiB in packs, 1.5 KiB in LFS files",
        "earlier_states reading PATH.git/at/MOMENT needs the role 'write'",
    ]
    assert "size" not in json.loads(run("repo", "info", "team/r0", "-o", "json").stdout)


def test_repo_delete_without_confirmation_is_refused(run: Run, stub: Stub) -> None:
    result = run("repo", "delete", "team/r0")
    assert result.exit_code == 5
    assert "nothing was changed" in result.stderr
    assert "quorepo repo delete team/r0 --yes" in result.stderr
    assert [type(request).__name__ for request in stub.requests] == ["GetRepositoryRequest"]


def test_deleting_a_missing_repository_fails_before_the_confirmation_prompt(
    run: Run, stub: Stub
) -> None:
    stub.error = NotFound("repository 'x' does not exist")
    for command in (("repo", "delete", "x"), ("repo", "rm", "x")):
        result = run(*command)
        assert result.exit_code == 1
        assert "does not exist; nothing was changed" in result.stderr
        assert "yes" not in result.stderr


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        (NotFound("repository 'x' does not exist"), 1, "does not exist; nothing was changed"),
        (AlreadyExists("'x' exists"), 1, "nothing was changed"),
        (Unauthenticated("unknown token"), 1, "--token-file"),
        (
            Unavailable("no leader", next_step="try again"),
            3,
            "nothing was changed\nnext: try again",
        ),
        (OutcomeUnknown("the outcome is not known"), 4, "--request-id"),
    ],
)
def test_each_api_error_has_its_exit_code_and_message(
    run: Run, stub: Stub, error: QuorepoError, code: int, words: str
) -> None:
    stub.error = error
    result = run("repo", "create", "x", "--timeout", "2")
    assert result.exit_code == code
    assert words in result.stderr
    assert result.stdout == ""


def test_request_with_unknown_outcome_can_be_retried_with_its_request_id(
    run: Run, stub: Stub
) -> None:
    stub.error = OutcomeUnknown("the outcome is not known")
    result = run("repo", "delete", "x", "--yes", "--timeout", "1")
    request_id = stub.requests[-1].request_id
    assert f"--request-id {request_id}" in result.stderr
    stub.error = None
    assert run("repo", "delete", "x", "--yes", "--request-id", request_id).exit_code == 0
    assert stub.requests[-1].request_id == request_id


def test_broken_connection_is_an_unknown_outcome_only_for_writes(run: Run, stub: Stub) -> None:
    stub.code = grpc.StatusCode.UNAVAILABLE
    assert run("repo", "create", "x", "--timeout", "1").exit_code == 4
    result = run("repo", "info", "x", "--timeout", "1")
    assert result.exit_code == 3
    assert "nothing was changed" not in result.stderr


@pytest.mark.parametrize(
    ("command", "writes"),
    [("api GetRepository", False), ("api CreateRepository", True), ("top --once", False)],
)
def test_error_says_nothing_was_changed_only_if_the_invocation_writes(run, stub, command, writes):
    stub.error = NotFound("no x")
    result = run(*command.split())
    assert result.stderr.startswith("quorepo: ")
    assert ("nothing was changed" in result.stderr) == writes


def test_refused_connection_exits_3_and_says_nothing_was_changed(run: Run) -> None:
    result = run("repo", "create", "x", "--endpoint", "127.0.0.1:1", "--timeout", "0.3")
    assert result.exit_code == 3
    assert (
        "no node serves at 127.0.0.1:1 (connection refused); nothing was changed" in result.stderr
    )
    assert "--endpoint" in result.stderr


@pytest.mark.parametrize("command", ["status", "node list", "cluster health"])
def test_unresponsive_endpoint_fails_long_before_the_command_timeout(run, monkeypatch, command):
    monkeypatch.setattr("quorepo.rpc.client.synchronous.transport._SILENCE_S", 0.1)
    monkeypatch.setattr("quorepo.rpc.client.synchronous.transport._SLOW_LINK_S", 1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"127.0.0.1:{silent.getsockname()[1]}"
        result = run(*command.split(), "--endpoint", endpoint, "--timeout", "1h")
    assert result.exit_code == 3
    assert f"no node answers at {endpoint} (timed out)" in result.stderr


def test_usage_error_exits_2(run: Run) -> None:
    assert run("repo", "create").exit_code == 2
    assert run("nothing").exit_code == 2
    assert run("repo", "create", "x", "--request-id", "no-uuid").exit_code == 2


def test_version_prints_the_version_and_serve_without_config_exits_78(
    run: Run, tmp_path: Path
) -> None:
    assert run("version").stdout.startswith("quorepo ")
    assert "python" in json.loads(run("version", "-o", "json").stdout)
    result = run("serve", "--config", str(tmp_path / "absent.toml"))
    assert result.exit_code == 78


def test_keyboard_interrupt_exits_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(**_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cli_main.root, "main", interrupted)
    monkeypatch.setattr(cli_main, "buffer_output", lambda: None)  # it would close pytest's capture
    with pytest.raises(SystemExit) as caught:
        cli_main.main()
    assert caught.value.code == 130


def test_token_expiry_during_a_membership_change_says_the_change_continues(stub: Stub) -> None:
    stub.error = Unauthenticated("the credential has expired")
    change = cluster_pb2.MembershipChange(change_id="1" * 32, kind="add", node="n4")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUOREPO_TOKEN", TOKEN)
        settings = Settings((stub.address,), None, None, "table", 60.0)
        with api_client(settings) as client, pytest.raises(Failure) as caught:
            _wait(settings, client, change)
    assert caught.value.exit_code == 4
    assert "has expired; the change of n4 was recorded and continues" in caught.value.message


@pytest.mark.parametrize(
    ("error", "printed"),
    [
        (NotFound("no file 'nothing was here'"), "no file 'nothing was here'; nothing was changed"),
        (AlreadyExists("x exists; nothing was made"), "x exists; nothing was made"),
        (NotFound("no x; nothing was changed; look"), "no x; nothing was changed; look"),
        (QuorepoError("internal error"), "internal error"),
    ],
)
def test_cli_appends_nothing_was_changed_to_a_refusal_unless_it_already_states_the_outcome(
    run, stub, error, printed
):
    stub.error = error
    assert run("repo", "delete", "x").stderr.splitlines()[0] == f"quorepo: {printed}"


@pytest.mark.parametrize("command", ["repo info x", "repo list", "status", "cluster history"])
def test_a_failed_read_does_not_say_that_nothing_was_changed(run, stub, command):
    for sent, printed in ("no x", "no x"), ("no x; nothing was changed; look", "no x; look"):
        stub.error = NotFound(sent)
        result = run(*command.split())
        assert (result.exit_code, result.stderr) == (1, f"quorepo: {printed}\n")


def test_membership_change_is_polled_at_the_first_serving_node(stub, monkeypatch):
    monkeypatch.setenv("QUOREPO_TOKEN", TOKEN)
    change = cluster_pb2.MembershipChange(change_id="1" * 32, kind="remove", node="n4")
    with serving() as other:
        other.reset()
        settings = Settings((stub.address, other.address), None, None, "table", 60.0)
        with api_client(settings, one_node=True) as client:
            assert _wait(settings, client, change).ended_ms
            client.cluster.status()
    assert (len(stub.requests), other.requests) == (2, [])


def test_unfinished_membership_change_shows_at_most_99_percent(stub, monkeypatch, capsys):
    monkeypatch.setenv("QUOREPO_TOKEN", TOKEN)
    change = cluster_pb2.MembershipChange(
        change_id="1" * 32, kind="remove", node="n4", catch_up={"percent": 100}
    )
    settings = Settings((stub.address,), None, None, "table", 60.0)
    with api_client(settings) as client:
        _wait(settings, client, change)
    assert "(99 %)" in capsys.readouterr().err


def test_losing_all_nodes_during_a_membership_change_exits_with_unknown_outcome(stub, monkeypatch):
    monkeypatch.setenv("QUOREPO_TOKEN", TOKEN)
    change = cluster_pb2.MembershipChange(change_id="1" * 32, kind="add", node="n4")
    stub.code = grpc.StatusCode.UNAVAILABLE
    settings = Settings((stub.address,), None, None, "table", 0.05)
    with api_client(settings) as client, pytest.raises(Failure) as caught:
        _wait(settings, client, change)
    assert caught.value.message.startswith(f"no node answers at {stub.address} any more")
    assert caught.value.exit_code == EXIT_UNKNOWN


def test_the_history_of_the_cluster_is_a_table(run):
    row = run("cluster", "history").stdout.strip().splitlines()[-1]
    assert row.split() == ["1970-01-01T00:00:00+00:00", "1", "ada", "n2", "votes", "n1,", "n2"]


def test_python_client_promotes_and_demotes_nodes_and_cancels_a_membership_change(stub):
    with quorepo.Client(stub.address, token=TOKEN) as client:
        assert client.cluster.promote_node("n2", dry_run=True).change is None
        assert client.cluster.demote_node("n2", force="c1").change.node == "n2"
        cancelled = client.cluster.cancel_change("1" * 32)
    assert (cancelled.change_id, cancelled.state) == ("1" * 32, "cancelled")
    promote, demote, _ = stub.requests
    assert isinstance(promote, cluster_pb2.PromoteNodeRequest)
    assert isinstance(demote, cluster_pb2.DemoteNodeRequest)
    assert (promote.force, demote.force, demote.confirm_cluster) == (False, True, "c1")


def test_environment_token_overrides_the_context_unless_the_context_option_is_given(
    run, stub, tmp_path
):
    token_file = tmp_path / "token"
    token_file.write_text(TOKEN)
    options = ("--endpoint", stub.address, "--token-file", str(token_file), "--use")
    assert run("context", "add", "one", *options).exit_code == 0
    token_file.unlink()

    assert run("status", QUOREPO_ENDPOINT=None).exit_code == 0
    assert "cannot read the token file" in run("status", "--context", "one").stderr
