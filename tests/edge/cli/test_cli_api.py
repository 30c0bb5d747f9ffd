"""`quorepo api` against a real edge."""

import dataclasses
import json
import os
import subprocess
import sys

import grpc
import pytest
import yaml
from support.cli import runner, serving
from support.edge import TOKEN

from quorepo.rpc.cli.api import find_method
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.common.methods import all_methods
from quorepo.storage.errors import NotFound
from quorepo.types import RefUpdate

METHODS = all_methods()


@pytest.fixture
def run(endpoint, tmp_path):
    return runner(tmp_path, endpoint)


@pytest.mark.parametrize(
    "name",
    ["GetRef", "getref", "get-ref", "RefService/GetRef", "RefService.GetRef", "ref/get_ref",
     "/quorepo.v1.RefService/GetRef", "quorepo.v1.RefService.GetRef"],
)  # fmt: skip
def test_method_is_found_under_each_accepted_spelling(name):
    assert find_method(name, METHODS).name == "RefService/GetRef"


def test_misspelled_or_ambiguous_method_name_is_refused(run):
    for name in ("GetReff", "BlobService/GetRef"):
        result = run("api", name)
        assert result.exit_code == 2
        assert "did you mean RefService/GetRef?); nothing was tried" in result.stderr
    twin = dataclasses.replace(find_method("GetRef", METHODS), path="/quorepo.v1.Other/GetRef")
    with pytest.raises(Failure, match="ambiguous"):
        find_method("GetRef", [*METHODS, twin])


def test_methods_and_fields_are_shown_without_a_cluster(tmp_path):
    run = runner(tmp_path, "")
    listed = json.loads(run("api", "-o", "json", QUOREPO_TOKEN=None).stdout)
    assert [row["method"] for row in listed] == [method.name for method in METHODS]
    assert "OperationService/CommitFiles" in run("api").stdout
    assert "header.author.name" in run("api", "CommitFiles", "--describe").stdout
    fields = json.loads(run("api", "CommitFiles", "--describe", "-o", "json").stdout)["request"]
    assert (fields["action.path"], fields["action.content"]) == ("text", "base64")


def test_api_command_repeated_with_one_request_id_commits_once_and_reads_the_commit_back(
    run, path, tmp_path
):
    assert run("api", "CreateRepository", json.dumps({"path": path})).exit_code == 0
    header = {
        "repository": path, "branch": "main", "message": "Grüße\n",
        "author": {"name": "Ada", "email": "ada@example.org"},
        "actions": [{"kind": "create", "path": "a", "content": "aGk="}],
    }  # fmt: skip
    file = tmp_path / "request.json"
    file.write_text(json.dumps({"header": header}, ensure_ascii=False), encoding="utf-16")
    again = ("api", "CommitFiles", f"@{file}", "--request-id", "1" * 32)
    made = json.loads(run(*again).stdout)
    assert json.loads(run(*again).stdout) == made
    asked = json.dumps({"repository": path, "commit": "main"})
    commit = yaml.safe_load(run("api", "GetCommit", asked, "-o", "yaml").stdout)["commit"]
    assert (commit["oid"], commit["message"]) == (made["commit_oid"], "Grüße\n")
    asked = json.dumps({"repository": path, "range": {"head": "main"}, "format": "numstat"})
    lines = [json.loads(line) for line in run("api", "Diff", asked).stdout.splitlines()]
    assert [list(line) for line in lines] == [["header"], ["change"], ["trailer"]]
    assert list(yaml.safe_load_all(run("api", "Diff", asked, "-o", "yaml").stdout)) == lines


def test_batch_with_a_failed_item_prints_each_result_and_exits_with_7(run, client, pushed):
    oid = client.refs.get(pushed, "refs/heads/main").oid

    def batch(*repositories):
        update = {"name": "refs/heads/copy", "new_oid": oid, "any_old": True}
        requests = [{"repository": one, "updates": [update]} for one in repositories]
        return run("api", "BatchUpdateRefs", json.dumps({"requests": requests}))

    partly = batch(pushed, f"{pushed}-absent")
    assert ["error" in item for item in json.loads(partly.stdout)["items"]] == [False, True]
    assert (partly.exit_code, batch(pushed).exit_code) == (7, 0)


def test_a_name_that_is_not_utf8_survives_a_pipe(run, client, endpoint, pushed):
    oid = client.refs.get(pushed, "refs/heads/main").oid
    names = [b"refs/odd/caf\xe9", "refs/odd/caf\ufffdxe9".encode(), "refs/odd/café".encode()]
    client.refs.update(pushed, [RefUpdate(name, oid, None) for name in names])
    listed = run("api", "ListRefs", json.dumps({"repository": pushed, "prefix": "refs/odd/"}))
    shown = [ref["name"] for ref in json.loads(listed.stdout_bytes)["refs"]]
    assert len(set(shown)) == 3
    subprocess.run(
        [sys.executable, "-m", "quorepo", "api", "DeleteRefs", "-", "--endpoint", endpoint],
        input=json.dumps({"repository": pushed, "names": shown[1:2]}, ensure_ascii=False).encode(),
        env={**os.environ, "QUOREPO_TOKEN": TOKEN},
        check=True,
    )
    assert {ref.name for ref in client.refs.list(pushed, "refs/odd/")} == set(names[1:])


def test_closed_stdout_pipe_does_not_turn_a_successful_write_into_a_failure(endpoint, client, path):
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, "-m", "quorepo", "api", "CreateRepository", f'{{"path": "{path}"}}'],
            env={**os.environ, "QUOREPO_TOKEN": TOKEN, "QUOREPO_ENDPOINT": endpoint},
            stdout=pipe, stderr=subprocess.PIPE, check=False,
        )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, b"")
    assert client.repositories.get(path).path == path


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("GetRef", '{"repository": "none", "name": "HEAD"}'), 1, "quorepo: NOT_FOUND: "),
        (("GetRef", '{"repo": "a"}'), 2, "next: quorepo api RefService/GetRef --describe"),
        (("GetRef", "{} {}"), 2, "takes one message, not 2"),
        (("TransferLeader", "-"), 2, "the request is empty"),
        (("GetRef", "@none.json"), 2, "cannot read 'none.json'"),
        (("GetRef", "--request-id", "1" * 32), 2, "has no request id"),
        (("SetHead", '{"request_id": "2"}', "--request-id", "1" * 32), 2, "different request_id"),
    ],
)
def test_failure_sets_the_exit_code_and_says_whether_anything_was_tried(
    run, arguments, code, words
):
    result = run("api", *arguments)
    assert (result.exit_code, result.stdout) == (code, "")
    assert words in result.stderr
    assert ("nothing was tried" in result.stderr) == (code == 2)
    assert "nothing was changed" not in result.stderr  # only a read was sent


def test_unknown_outcome_prints_the_request_id_for_a_retry(tmp_path):
    with serving() as stub:
        stub.serves(True)
        admit = stub._admit

        def break_off_and_then_refuse(request, context):
            stub.code = None if stub.requests else grpc.StatusCode.UNAVAILABLE
            admit(request, context)

        stub._admit, stub.error = break_off_and_then_refuse, NotFound("gone")
        result = runner(tmp_path, stub.address)("api", "DeleteRepository")
    assert result.exit_code == 4
    assert f"--request-id {stub.requests[0].request_id}" in result.stderr
