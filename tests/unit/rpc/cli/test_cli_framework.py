"""What holds for every command: formats, help, contexts, endpoints, questions, completion."""

import io
import json
import re
import stat
import subprocess
import sys
from pathlib import Path

import click
import grpc
import pytest
import yaml
from click.shell_completion import BashComplete
from support.cli import TOKEN, Run, Stub, all_commands, runner, serving
from support.peer_certificates import authority, now

from quorepo.cluster.peer.certificates import issue_certificate, node_dns_name
from quorepo.rpc.cli.common.confirm import confirm, confirm_by_name
from quorepo.rpc.cli.common.context_file import contexts_path
from quorepo.rpc.cli.common.failures import EXIT_CODES, Failure
from quorepo.rpc.cli.common.progress import progress
from quorepo.rpc.cli.main import root

# They run or hold a node, print a script or speak git: no results to give a format to.
SHELLS = ("bash", "zsh", "fish")
WITHOUT_FORMAT = {"demo", "serve", "node hold", "transfer", *(f"completion {s}" for s in SHELLS)}


def test_every_command_has_an_example_of_itself_in_its_help(run: Run) -> None:
    names = [name for name, _command in all_commands()]
    assert {"demo", "serve", "status", "version", "repo create", "repo list"} <= set(names)
    for name in names:
        result = run(*name.split(), "--help")
        assert result.exit_code == 0
        _, found, examples = result.stdout.partition("Example")
        assert found, f"{name}: no example"
        assert name.split()[-1] in examples, f"{name}: the example is of something else"


def test_every_command_with_results_prints_them_in_every_format() -> None:
    for name, command in all_commands():
        if isinstance(command, click.Group) or name in WITHOUT_FORMAT:
            continue
        output = next((p for p in command.params if p.name == "output"), None)
        assert output is not None, f"{name} has no -o"
        formats = list(output.type.choices)  # type: ignore[attr-defined]
        assert formats == ["table", "json", "yaml", *(["wide"] if name == "status" else [])]


@pytest.mark.parametrize(
    "command",
    [
        ("status",),
        ("cluster", "health"),
        ("repo", "list"),
        ("repo", "info", "team/r0"),
        ("repo", "create", "team/r0"),
        ("repo", "delete", "team/r0", "--yes"),
        ("version",),
        ("context", "list"),
    ],
)
def test_yaml_and_json_are_the_same_document(run: Run, command: tuple[str, ...]) -> None:
    as_json, as_yaml = run(*command, "-o", "json"), run(*command, "-o", "yaml")
    assert as_json.exit_code == as_yaml.exit_code
    assert yaml.safe_load(as_yaml.stdout) == json.loads(as_json.stdout)
    assert run("-o", "yaml", *command).stdout == as_yaml.stdout


def test_group_help_does_not_truncate_command_summaries(run: Run) -> None:
    listed = " ".join(run("cluster", "--help").stdout.partition("Commands:")[2].split())
    assert "events and audited changes." in listed
    assert "..." not in listed


def test_output_is_not_coloured_without_a_terminal(run: Run) -> None:
    for environment in ({"NO_COLOR": "1"}, {"NO_COLOR": None}):
        assert "\x1b" not in run("status", **environment).output


def test_tables_have_no_blanks_at_the_end_of_a_line(run: Run) -> None:
    lines = run("status").stdout.splitlines()
    assert len(lines) > 2
    assert [line for line in lines if line != line.rstrip()] == []


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (("stauts",), "quorepo status"),
        (("repo", "crate"), "quorepo repo create"),
        (("hepl",), "quorepo help?"),
        (("access", "set"), "quorepo access rule set or "),
        (("import",), "quorepo repo import or repo cancel-import?"),
        (("token",), "quorepo node token or user token or access token?"),
        (("upgrade",), "quorepo cluster finish-upgrade?"),
    ],
)
def test_unknown_command_suggests_the_closest_command(
    run: Run, typed: tuple[str, ...], meant: str
) -> None:
    result = run(*typed)
    assert result.exit_code == 2
    assert f"no command {typed[-1]!r}, nothing was tried; did you mean" in result.stderr
    assert meant in result.stderr.replace("root", "quorepo")


def test_command_in_the_wrong_group_suggests_the_right_group(run: Run) -> None:
    said = run("cluster", "drain").stderr.replace("root", "quorepo")
    assert re.search(r"available: .*health.*; did you mean quorepo node drain\?", said)


def test_a_word_that_resembles_no_command_gets_the_list_and_no_guess(run: Run) -> None:
    assert "nothing was tried; available: access, api, audit, " in run("clone").stderr


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (("help",), ()),
        (("help", "repo"), ("repo",)),
        (("repo", "help", "ls"), ("repo", "list")),
        (("help", "repo", "delete", "team/app", "--yes"), ("repo", "delete")),
    ],
)
def test_help_subcommand_shows_help_and_runs_nothing(
    run: Run, typed: tuple[str, ...], meant: tuple[str, ...]
) -> None:
    result = run(*typed)
    assert (result.exit_code, result.output) == (0, run(*meant, "--help").output)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (("repo", "ls"), "quorepo repo list"),
        (("repo", "rm"), "quorepo repo delete"),
        (("repo", "get"), "quorepo repo info"),
        (("node", "show"), "quorepo node info"),
        (("node", "token", "ls"), "quorepo node token list"),
        (("ref", "show"), "quorepo ref get"),
        (("context", "delete"), "quorepo context remove"),
        (("config", "get"), "quorepo config show"),
    ],
)
def test_subcommand_aliases_from_other_tools_work_but_are_hidden_in_the_help(
    run: Run, typed: tuple[str, ...], meant: str
) -> None:
    helped = run(*typed, "--help")
    assert helped.exit_code == 0
    assert f"{meant} " in helped.stdout.replace("root", "quorepo")
    assert f"\n  {typed[-1]} " not in run(*typed[:-1], "--help").stdout


def test_the_help_lists_every_command_under_one_heading(run: Run) -> None:
    sections = dict(re.findall(r"^(\w.*):\n((?:  .+\n)+)", run("--help").stdout, re.MULTILINE))
    assert "Commands" not in sections
    listed = re.findall(r"^  (\w\S*)", "".join(sections.values()), re.MULTILINE)
    assert sorted(listed) == sorted(root.list_commands(click.Context(root)))


def test_the_help_fits_80_columns(run: Run) -> None:
    assert [line for line in run("--help").stdout.splitlines() if len(line) > 80] == []


def test_the_help_names_every_exit_code(run: Run) -> None:
    text = run("--help").stdout
    for code, meaning in EXIT_CODES.items():
        assert f"{code:<4} {meaning}" in text


# ---- contexts


def add(run: Run, name: str, *endpoints: str, token_file: Path) -> None:
    options = [option for endpoint in endpoints for option in ("--endpoint", endpoint)]
    result = run("context", "add", name, *options, "--token-file", str(token_file))
    assert result.exit_code == 0, result.output


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text(f"{TOKEN}\n")
    return path


def bare(run: Run, *arguments: str, **environment: str | None) -> int:
    """The exit code without anything of the environment."""
    unset: dict[str, str | None] = {"QUOREPO_TOKEN": None, "QUOREPO_ENDPOINT": None}
    return run(*arguments, **{**unset, **environment}).exit_code


def test_context_list_warns_if_the_current_context_does_not_exist(
    run: Run, token_file: Path, tmp_path: Path
) -> None:
    add(run, "test", "127.0.0.1:1", token_file=token_file)
    file = tmp_path / "home" / "quorepo" / "contexts.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "current": "typo"}))
    assert "'typo' does not exist" in run("context", "list").stderr


def test_saved_context_supplies_the_endpoint_and_token(
    run: Run, stub: Stub, token_file: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    add(run, "test", stub.address, token_file=token_file)
    add(run, "gone", "127.0.0.1:1", token_file=token_file)
    listed = json.loads(run("context", "list", "-o", "json").stdout)
    assert [(entry["name"], entry["current"]) for entry in listed] == [
        ("gone", False),
        ("test", True),
    ]
    assert bare(run, "status") == 0
    assert bare(run, "status", "--context", "gone", "--timeout", "0.3") == 3
    assert bare(run, "--context", "gone", "status", "--timeout", "0.3") == 3
    assert bare(run, "status", "--timeout", "0.3", QUOREPO_CONTEXT="gone") == 3
    assert bare(run, "status", "--context", "test", QUOREPO_CONTEXT="gone") == 0
    assert run("context", "use", "gone").exit_code == 0
    assert bare(run, "status", "--timeout", "0.3") == 3
    result = run("context", "remove", "gone")
    assert result.exit_code == 0
    assert "quorepo context use" in result.stderr
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    assert TOKEN not in contexts_path().read_text()
    assert stat.S_IMODE(contexts_path().stat().st_mode) == 0o600
    assert stat.S_IMODE(contexts_path().parent.stat().st_mode) == 0o700


def test_the_token_of_a_context_goes_to_its_own_nodes_only(
    run: Run, stub: Stub, token_file: Path
) -> None:
    add(run, "prod", "127.0.0.1:1", token_file=token_file)
    stub.requests.clear()
    assert bare(run, "status", "--endpoint", stub.address) == 2
    assert bare(run, "status", QUOREPO_ENDPOINT=stub.address) == 2
    assert stub.requests == []
    assert bare(run, "status", "--endpoint", stub.address, "--context", "prod") == 0


def test_unknown_context_suggests_the_closest_name(run: Run, token_file: Path) -> None:
    add(run, "production", "127.0.0.1:1", token_file=token_file)
    result = run("--context", "prodution", "status")
    assert result.exit_code == 2
    assert "did you mean 'production'?" in result.stderr
    assert run("context", "add", "x", "--endpoint", "git1:port").exit_code == 2
    assert run("context", "add", "../x", "--endpoint", "h:1").exit_code == 2


def test_corrupt_contexts_file_is_reported_with_its_path(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "home" / "quorepo" / "contexts.json"
    path.parent.mkdir(parents=True)
    path.write_text("{")
    result = run("context", "list")
    assert result.exit_code == 2
    assert str(path) in result.stderr
    assert "nothing was tried" in result.stderr
    assert run("status").exit_code == 0  # it has an endpoint and a token without it


# ---- endpoints


def test_endpoints_are_tried_in_turn(run: Run, stub: Stub) -> None:
    result = run("status", "--endpoint", "127.0.0.1:1", "--endpoint", stub.address)
    assert result.exit_code == 0, result.output
    assert run("status", QUOREPO_ENDPOINT=f"127.0.0.1:1, {stub.address}").exit_code == 0
    result = run("status", "--endpoint", "127.0.0.1:1", "--endpoint", "127.0.0.1:2")
    assert result.exit_code == 3
    assert "no node answers at 127.0.0.1:1 (connection refused), 127.0.0.1:2 (" in result.stderr


def test_a_node_that_serves_is_asked_before_one_that_does_not(run: Run, stub: Stub) -> None:
    with serving() as other:
        other.reset()
        endpoints = ("--endpoint", stub.address, "--endpoint", other.address)
        stub.serves(False)
        assert run("repo", "list", *endpoints).exit_code == 0
        assert (len(stub.requests), len(other.requests) > 0) == (0, True)
        other.serves(False)
        assert run("status", *endpoints).exit_code == 0
        assert len(stub.requests) == 1


def test_remote_endpoint_without_tls_is_refused_with_a_hint_to_use_ca_file(run: Run) -> None:
    result = run("status", "--endpoint", "git1.example.net:7421")
    assert result.exit_code == 2
    assert "--ca-file" in result.stderr


def test_certificate_of_the_cluster_ca_for_another_host_name_is_refused(tmp_path: Path) -> None:
    ca = authority()
    issued = issue_certificate(ca, "n1", now())
    credentials = grpc.ssl_server_credentials([(issued.key_pem, issued.certificate_pem)])
    (tmp_path / "ca.pem").write_bytes(ca.certificate_pem)
    with serving(credentials) as stub:
        stub.reset()
        run = runner(tmp_path / "home", stub.address)
        result = run("status", "--ca-file", str(tmp_path / "ca.pem"), "--timeout", "1")
        # The certificate is of n1.node.quorepo, not of 127.0.0.1: refused.
        assert result.exit_code == 3
        assert "other host names" in result.stderr
        assert node_dns_name("n1") == "n1.node.quorepo"


# ---- questions


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_dangerous_command_needs_force_and_the_typed_cluster_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refusal(*, force: bool, typed: str | None) -> str:
        with pytest.raises(Failure) as caught:
            confirm_by_name("the quorum is lost", "blue", force=force, typed=typed, again="do it")
        assert caught.value.exit_code == 5
        assert "nothing was changed" in caught.value.message
        return caught.value.next_step

    assert refusal(force=False, typed="blue") == "do it"
    assert refusal(force=True, typed="green") == "quorepo status shows the name"
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert refusal(force=True, typed=None) == "do it --cluster-name blue"
    confirm_by_name("the quorum is lost", "blue", force=True, typed="blue", again="")
    monkeypatch.setattr(sys, "stdin", Terminal())
    monkeypatch.setattr(click, "prompt", lambda *_, **__: "blue")
    confirm_by_name("the quorum is lost", "blue", force=True, typed=None, again="")


def test_declined_confirmation_exits_5(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal())
    monkeypatch.setattr(click, "confirm", lambda *_, **__: False)
    with pytest.raises(Failure) as caught:
        confirm("Really?", yes=False, again="x")
    assert caught.value.exit_code == 5
    confirm("Really?", yes=True, again="x")


def test_the_table_of_contexts_marks_the_current_one(run: Run, token_file: Path) -> None:
    assert "next: quorepo context add" in run("context", "list").stderr
    add(run, "one", "127.0.0.1:1", token_file=token_file)
    add(run, "two", "127.0.0.1:2", token_file=token_file)
    run("context", "use", "two")
    lines = run("context", "list").stdout.splitlines()
    one, two = (line.split() for line in lines if "127.0.0.1" in line)
    assert (one[:2], two[:3]) == (["one", "127.0.0.1:1"], ["*", "two", "127.0.0.1:2"])


# ---- progress and completion


def test_progress_without_a_terminal_prints_a_line_at_each_phase_start_and_end(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with progress("adding n4", in_bytes=True) as advance:
        for done in range(0, 101, 10):
            advance("packs", done, 100)
        advance("log", 1, 0)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.splitlines() == [
        "adding n4: packs: 0 of 100 (0 %)",
        "adding n4: packs: 100 of 100 (100 %)",
        "adding n4: log: 1",
    ]


def test_progress_bar_on_a_terminal_shows_brackets_literally(monkeypatch) -> None:
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setenv("COLUMNS", "120")
    with progress("export") as advance:
        advance("copying [main]", 3, 7)
    assert "export: copying [main]" in terminal.getvalue()
    assert "3/7" in terminal.getvalue()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_a_shell_gets_its_completion_script(run: Run, shell: str) -> None:
    result = run("completion", shell)
    assert result.exit_code == 0
    assert "_QUOREPO_COMPLETE" in result.stdout


def completed(stub: Stub, home: Path, words: str) -> list[str]:
    """What bash would offer for the last of `words`."""
    environment = {
        "_QUOREPO_COMPLETE": "bash_complete",
        "COMP_WORDS": f"quorepo {words}",
        "COMP_CWORD": str(len(words.split(" "))),
        "QUOREPO_TOKEN": TOKEN,
        "QUOREPO_ENDPOINT": stub.address,
        "XDG_CONFIG_HOME": str(home),
    }
    script = "from quorepo.rpc.cli.main import main; main()"
    process = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=False
    )
    assert process.stderr == ""
    return [line.partition(",")[2] for line in process.stdout.splitlines() if line]


def test_shell_completion_offers_repositories_contexts_and_commands(
    run: Run, stub: Stub, tmp_path: Path, token_file: Path
) -> None:
    add(run, "production", "127.0.0.1:1", token_file=token_file)
    home = tmp_path / "home"
    assert "status" in completed(stub, home, "sta")
    assert completed(stub, home, "repo info team/") == ["team/r0"]
    assert completed(stub, home, "context use p") == ["production"]
    stub.code = grpc.StatusCode.UNAVAILABLE
    assert completed(stub, home, "repo info team/") == []


def test_shell_completion_offers_api_methods_and_nodes(
    stub: Stub, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("QUOREPO_TOKEN", TOKEN)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def offered(words: str) -> list[str]:
        *before, last = f"--endpoint {stub.address} {words}".split(" ")
        shell = BashComplete(root, {}, "quorepo", "_QUOREPO_COMPLETE")
        return [item.value for item in shell.get_completions(before, last)]

    assert offered("api createrepo") == ["CreateRepository", "CreateRepositoryFromBundle"]
    assert offered("node wait ") == ["n1", "n2"]
    assert offered("node wait n2") == ["n2"]


# ---- documentation


def test_generated_cli_reference_is_up_to_date() -> None:
    written = (Path(__file__).resolve().parents[4] / "docs" / "cli.md").read_text()
    # In a new process, because click keeps the help option that a command got at its first use.
    printed = subprocess.check_output([sys.executable, "-m", "quorepo.rpc.cli.reference"])
    assert printed.decode() == written, "run `make generate` and commit the result"


def test_the_reference_states_the_common_options_once() -> None:
    written = (Path(__file__).resolve().parents[4] / "docs" / "cli.md").read_text()
    sections = {part.partition("\n")[0]: part for part in written.split("\n## ")}

    assert written.count("How long to wait for an answer.  [default: 15s]") == 1
    assert "Common options: connection, `-o`, `--request-id`." in sections["`quorepo repo create`"]
    assert "Common options: `-o`." in sections["`quorepo config show`"]
    assert "--timeout" in sections["`quorepo doctor`"]  # its own
