"""The API on the HTTP port."""

from __future__ import annotations

import json
import os
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Api, push_history, serving_api

from quorepo.rpc.common.methods import all_methods
from quorepo.rpc.edge.grpc.connect_messages import envelope

TEXT = {"Quorepo-Bytes": "text"}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("connect")
    with serving_api(folder / "data", api={"over_http": True}) as api:
        push_history(api, WorkTree(folder / "work"), "a/b")
        yield api


def post(api: Api, name: str, body: Any, headers: dict[str, str]) -> tuple[int, bytes]:
    request = urllib.request.Request(
        f"http://{api.under_test.address}/quorepo.v1.{name}",
        body if isinstance(body, bytes) else json.dumps(body).encode(),
        {"Content-Type": "application/json", "Authorization": f"Bearer {TOKEN}", **headers},
    )
    try:
        with urllib.request.urlopen(request, timeout=10) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def test_names_are_base64_or_text(api: Api) -> None:
    asked = {"repository": "a/b", "name": "refs/heads/main"}
    status, body = post(api, "RefService/GetRef", asked, TEXT)
    assert (status, b'"refs/heads/main"' in body) == (200, True), body
    status, body = post(api, "RefService/GetRef", asked | {"name": "cmVmcy9oZWFkcy9tYWlu"}, {})
    assert (status, b'"cmVmcy9oZWFkcy9tYWlu"' in body) == (200, True), body
    for name in ("main", "v1.0"):
        assert b"Quorepo-Bytes" in post(api, "RefService/GetRef", asked | {"name": name}, {})[1]
    for headers in (TEXT, {}):
        status, body = post(api, "RefService/GetRef", {"nmae": ""}, headers)
        assert (status, b"nmae" in body) == (400, True)


def test_only_a_bearer_token_and_connects_types_are_taken(api: Api) -> None:
    assert post(api, "RefService/GetRef", {}, {"Authorization": "Basic YTpi"})[0] == 401
    assert post(api, "RefService/GetRef", {}, {"Content-Type": "text/plain"})[0] == 415


def test_every_method_passes_the_guard(api: Api) -> None:
    for method in all_methods():
        sends, answers = method.descriptor.client_streaming, method.descriptor.server_streaming
        if not (sends and answers):
            assert post(api, method.name, {}, {"Authorization": "Bearer no"})[0] == 401, method.name
        if sends != answers:
            headers = {"Authorization": "Bearer no", "Content-Type": "application/connect+json"}
            status, body = post(api, method.name, envelope(0, b"{}"), headers)
            assert (status, body[0]) == (200, 2)
            assert json.loads(body[5:])["error"]["code"] == "unauthenticated"


def test_the_curl_page_makes_a_commit_in_one_request(api: Api) -> None:
    page = (Path(__file__).parents[3] / "docs/curl.md").read_text()
    script = page.split("```sh\n")[1].split("```")[0]
    env = {"PATH": os.environ["PATH"], "URL": f"http://{api.under_test.address}", "TOKEN": TOKEN}
    done = subprocess.run(["sh", "-ec", script], env=env, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout
    commit, ref = done.stdout.decode().splitlines()
    assert json.loads(commit)["commit_oid"] in ref
