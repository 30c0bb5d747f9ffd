"""A token works with the line end of the file that it came from."""

import base64

import pytest
from support.access import create, unique
from support.cli import runner
from support.edge import TOKEN
from support.raw_http import request

import quorepo
from quorepo.rpc.common.tokens import new_token, token_digest
from quorepo.v1 import access_pb2, user_pb2


def status_with_password(api, path, password):
    headers = {"Authorization": "Basic " + base64.b64encode(f"git:{password}".encode()).decode()}
    target = f"/{path}.git/info/refs?service=git-upload-pack"
    return request(api.under_test, "GET", target, headers=headers, authorized=False).status


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_git_client_and_cli_accept_a_token_with_a_trailing_newline(
    api, team, tmp_path, monkeypatch, end
):
    create(api, path := f"{team}/app")
    endpoint = api.under_test.edge.config.listen.grpc
    token = new_token() + end
    (file := tmp_path / "saved").write_bytes(token.encode())
    with quorepo.Client(endpoint, token=TOKEN) as admin:
        admin.users.add(unique("ci"), role="read", token=token)

    assert status_with_password(api, path, token) == 200

    run = runner(tmp_path, endpoint)
    assert run("repo", "info", path, QUOREPO_TOKEN=token).exit_code == 0
    assert run("repo", "info", path, "--token-file", str(file)).exit_code == 0

    monkeypatch.setenv("QUOREPO_TOKEN", token)
    for given in ({"token": token}, {"token_file": file}, {}):
        with quorepo.Client(endpoint, **given) as client:
            assert client.repositories.exists(path)


def test_token_registered_with_its_newline_works_with_and_without_it(api, team):
    create(api, path := f"{team}/app")
    content = new_token() + "\n"
    user = user_pb2.AddUserRequest(user=unique("ci"), role=access_pb2.ROLE_READ)
    user.token.sha256 = token_digest(content)
    api.call(api.users.AddUser, user)

    assert status_with_password(api, path, content) == 200
    assert status_with_password(api, path, content.strip()) == 200
