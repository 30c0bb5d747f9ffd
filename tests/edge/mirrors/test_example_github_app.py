"""deploy/examples/github-app, run with its unit's command line against a mock on loopback."""

import base64
import json
import re
import runpy
import secrets
import string
import sys
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from support.access import add_user
from support.edge import TOKEN
from support.git import refs_in, refs_of
from support.importing import answer
from support.suites import ROOT

import quorepo
from quorepo.cluster.peer.certificates import key_pem

EXAMPLE = ROOT / "deploy/examples/github-app"
SCRIPT = str(EXAMPLE / "refresh_token.py")
MAIN = "refs/heads/main"


class GitHub:
    """A mock of GitHub's endpoint for installation tokens. Its git server takes only the newest.

    It follows "Generating a JSON Web Token (JWT) for a GitHub App", "Generating an installation
    access token" and "Authenticating as a GitHub App installation" on docs.github.com.
    """

    def __init__(self, served, public_key):
        self.served = served
        self.public_key = public_key
        self.scopes = []
        self.meanwhile = lambda: None
        served.authorization = "no token yet"
        served.instead = self.serve

    def serve(self, handler):
        if not handler.path.startswith("/api/"):
            return False
        if (handler.command, handler.path) != ("POST", "/api/v3/app/installations/7/access_tokens"):
            answer(handler, 404, b'{"message": "Not Found"}')
        elif not self.accepts(*handler.headers["Authorization"].split()):
            answer(handler, 401, b'{"message": "Bad credentials"}')
        else:
            self.scopes.append(json.loads(handler.body))
            token = f"ghs_1_{secrets.token_urlsafe(400)}"  # newer tokens contain a JWT
            login = base64.b64encode(f"x-access-token:{token}".encode()).decode()
            self.served.authorization = f"Basic {login}"
            self.meanwhile()
            answer(handler, 201, json.dumps({"token": token}).encode())
        return True

    def accepts(self, scheme, proof):
        required = {"require": ["iat", "exp"]}
        try:
            claims = jwt.decode(
                proof, jwt.Key.load(self.public_key, "RS256"), options=required, issuer="Iv1.app"
            )
        except jwt.PyJWTError:
            return False
        return scheme == "Bearer" and claims["exp"] <= time.time() + 600


@pytest.fixture(scope="module")
def key():
    return rsa.generate_private_key(65537, 2048)


@pytest.fixture
def github(old, key, tmp_path):
    (tmp_path / "app.pem").write_bytes(key_pem(key))
    return GitHub(old.served, key.public_key())


@pytest.fixture
def admin(api, endpoint, team, monkeypatch):
    """The client of the mirror's admin, whose token the script gets."""
    monkeypatch.setenv("QUOREPO_ENDPOINT", endpoint)
    monkeypatch.setenv("QUOREPO_TOKEN", add_user(api, "admin", f"{team}/").token)
    with quorepo.Client() as client:
        yield client


@pytest.fixture
def refresh(old, github, admin, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    unit = (EXAMPLE / "quorepo-github-app@.service").read_text()
    command = string.Template(re.search(r"ExecStart=\S+ (.*)", unit)[1])
    settings = {
        "MIRROR_PATH": old.path,
        "MIRROR_URL": old.url,
        "CLIENT_ID": "Iv1.app",
        "INSTALLATION_ID": 7,
        "CREDENTIALS_DIRECTORY": tmp_path,
    }

    def run(**changes):
        monkeypatch.setattr(sys, "argv", command.substitute(settings | changes).split())
        runpy.run_path(SCRIPT, run_name="__main__")

    return run


@pytest.fixture
def pull_mirror(api, old, github, admin):
    """Adds a pull mirror as the manual says. Returns a function that reads its stored form."""
    created = admin.repositories.create(old.path)
    admin.mirrors.add(old.path, old.url, "pull")

    async def stored():
        return api.under_test.edge.mirrors.authorizer.of_repository(created.repository_id)[0]

    return lambda: api.under_test.do(stored())


def test_pull_mirror_gets_read_only_tokens_without_restarting_its_downloads(
    old, github, pull_mirror, refresh, capsys
):
    assert old.status().is_failing
    version = pull_mirror().version  # a new one would restart its downloads
    for _ in range(2):
        refresh()
        assert old.synced() == {}
    assert refs_of(old.here)[MAIN] == old.first
    assert pull_mirror().version == version
    assert github.scopes == [{"permissions": {"contents": "read"}, "repositories": ["sha1"]}] * 2
    assert capsys.readouterr().out == f"{old.path} has a new token\n" * 2


def test_folder_mirror_gets_a_read_token_for_all_repositories(
    api, old, github, admin, refresh, team
):
    url = old.served.url("").rstrip("/")
    admin.mirrors.add(f"{team}/", url, "pull")
    for _ in range(2):
        refresh(MIRROR_PATH=f"{team}/", MIRROR_URL=url)
        assert refs_of(api.under_test.url(f"{team}/sha1"))[MAIN] == old.first
        assert not admin.mirrors.sync(f"{team}/sha1")[0].status.is_failing
    assert github.scopes == [{"permissions": {"contents": "read"}}] * 2


@pytest.mark.parametrize("is_during_the_run", [False, True])
def test_token_refresh_does_not_resume_a_push_mirror_suspended_by_a_restore(
    api, old, github, admin, refresh, monkeypatch, is_during_the_run
):
    old.git("config", "http.receivepack", "true")
    admin.repositories.create(old.path)
    old.work.git("push", old.here, "main")
    admin.mirrors.add(old.path, old.url, "push", overwrite=True)
    refresh()
    assert old.synced() == {}
    assert github.scopes[0]["permissions"] == {"contents": "write", "workflows": "write"}
    newer = old.work.commit("lost by the restore")
    owners = api.under_test.edge.external.owners
    timeline = owners.timeline() + 1

    def restore():
        monkeypatch.setattr(owners, "timeline", lambda: timeline)
        old.push("main")

    if is_during_the_run:
        github.meanwhile = restore
    else:
        restore()
    with pytest.raises(SystemExit, match="is waiting"):
        refresh()
    assert old.status().waits
    assert refs_in(old.bare)[MAIN] == newer
    assert len(github.scopes) == 1 + is_during_the_run

    admin.mirrors.resume(old.path, authorization=old.served.authorization)
    old.synced()
    assert refs_in(old.bare)[MAIN] == old.first  # what the script has prevented


def test_misconfiguration_gets_no_token_and_changes_nothing(
    old, github, pull_mirror, refresh, monkeypatch, tmp_path
):
    digest = pull_mirror().digest
    for changes, message in (
        ({"MIRROR_URL": old.served.url("other.git")}, "no mirror with this URL"),
        ({"CLIENT_ID": "other"}, "401"),
        ({"INSTALLATION_ID": 8}, "404"),
    ):
        with pytest.raises(SystemExit, match=message):
            refresh(**changes)
    (tmp_path / "app.pem").write_text("not a key")
    with pytest.raises(SystemExit, match="cannot refresh"):
        refresh()
    monkeypatch.setenv("QUOREPO_TOKEN", TOKEN)
    with pytest.raises(SystemExit, match="belongs to"):
        refresh()
    assert github.scopes == []
    assert pull_mirror().digest == digest


def test_api_url_is_derived_from_the_mirror_url_and_requires_https():
    api_url = runpy.run_path(SCRIPT)["api_url"]  # does no I/O
    assert api_url("https://github.com/acme/") == "https://api.github.com"
    assert api_url("https://github.com.invalid/acme/") == "https://github.com.invalid/api/v3"
    with pytest.raises(SystemExit):
        api_url("http://forge.invalid/acme/")
