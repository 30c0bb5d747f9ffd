"""Who reads the metrics behind TLS. test_every_call.py tries the API with a scraper's token."""

import hashlib
import urllib.error
import urllib.request

import pytest
from support.access import add_user, create, mint
from support.edge import TOKEN
from support.grpc_api import serving_api

from quorepo.rpc.edge.access.users_file import load_users

SCRAPER, READER = "token-of-a-scraper", "token-of-a-reader"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data", metrics={"tls": {}}) as api:
        edge = api.under_test.edge
        path = edge.config.auth.tokens_file
        path.touch(0o600)
        with path.open("w") as file:
            for name, role, token in (
                ("a", "admin", TOKEN),
                ("r", "read", READER),
                ("s", "none", SCRAPER),
            ):
                digest = hashlib.sha256(token.encode()).hexdigest()
                print(f'{name} = {{ role = "{role}", sha256 = "{digest}" }}', file=file)
        edge.base.users_file.users = load_users(path)
        create(api, "team/app")
        yield api


def status(url, token):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def test_the_role_none_in_the_users_file_reads_metrics_but_no_repository(api):
    refs = f"http://{api.under_test.address}/team/app/info/refs?service=git-upload-pack"
    assert [status(api.under_test.metrics_url, one) for one in (SCRAPER, READER)] == [200, 200]
    assert [status(refs, one) for one in (SCRAPER, READER)] == [404, 200]


def test_reading_metrics_with_an_ordinary_token_needs_the_read_role_on_everything(api):
    tokens = add_user(api, "read", "/").token, add_user(api).token, mint(api, "team/app"), "wrong"
    assert [status(api.under_test.metrics_url, one) for one in tokens] == [200, 403, 403, 401]
