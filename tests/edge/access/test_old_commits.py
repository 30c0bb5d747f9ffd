"""Who still gets a commit that a force push took back, by git and by the API, and for how long."""

import pytest
from support.access import add_user, grant, mint, rename, unique
from support.git import git

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads import forks
from quorepo.v1 import lfs_pb2

MINUTE_MS = 60_000


class Repository:
    def __init__(self, api, endpoint, work, tmp_path):
        self.api, self.endpoint, self.work, self.folder = api, endpoint, work, tmp_path
        self.path = f"{unique('team')}/app"
        self.first = work.commit("first", {"README": "hello\n"})
        work.commit("second", {"README": "hello again\n"})
        self.secret = work.commit("oops", {"key": self.path})
        self.blob = work.git("rev-parse", "HEAD:key").stdout.strip()
        work.git("push", "-q", api.under_test.url(self.path), "main")

    def take_back(self):
        self.work.git("push", "-qf", self.api.under_test.url(self.path), "main~1:main")

    def fetches(self, token, oid, *options):
        url = self.api.under_test.url(self.path, token or "")
        url = url if token else f"http://{self.api.under_test.address}/{self.path}.git"
        outcomes = set()
        for version in "02":
            git("init", "-q", str(folder := self.folder / unique("clone")))
            config = ["-c", f"protocol.version={version}"]
            if token and options:  # a public repository does not ask for a credential for files
                config += ["-c", f"http.extraHeader=Authorization: Bearer {token}"]
            done = git(*config, "fetch", *options, url, oid, cwd=folder, check=False)
            refusal = "not our ref" if token or options else "could not read Username"
            assert done.returncode == 0 or refusal in done.stderr, done.stderr
            outcomes.add(done.returncode == 0)
        return outcomes

    def gives_secret(self, token):
        """Every way agrees, and the commits that `main` reaches are served all the same."""
        outcomes = self.fetches(token, self.secret)
        outcomes |= self.fetches(token, self.blob, "--filter=blob:none")
        if token:
            with quorepo.Client(self.endpoint, token=token) as client:
                assert client.commits.get(self.path, self.first).oid == self.first
                for read in (
                    lambda: client.blobs.file(self.path, "key", self.secret),
                    lambda: client.commits.get(self.path, self.secret[:10]),
                    lambda: list(client.commits.list(self.path, self.secret)),
                    lambda: list(client.blobs.list(self.path, self.secret)),
                ):
                    try:
                        outcomes.add(bool(read()))
                    except errors.NotFound:
                        outcomes.add(False)
        [outcome] = outcomes
        return outcome


@pytest.fixture
def app(api, endpoint, work, tmp_path):
    return Repository(api, endpoint, work, tmp_path)


@pytest.fixture
def later(api, monkeypatch):
    """Only the clock goes on, as in a cluster where nobody writes."""
    directory = api.under_test.edge.directory
    now_ms = directory.now_ms
    return lambda minutes: monkeypatch.setattr(
        directory, "now_ms", lambda: now_ms() + minutes * MINUTE_MS
    )


def test_outsiders_have_minutes_and_readers_with_a_grant_have_weeks(api, app, later):
    reader = add_user(api, "read", app.path).token
    outsiders = [None, add_user(api).token, mint(api, "elsewhere/")]
    grant(api, "@anyone", "read", app.path)
    app.take_back()
    later(3)
    assert [app.gives_secret(token) for token in outsiders] == [True] * 3
    later(11)
    # The readers come first, so that a cache could hand their answers on.
    assert app.gives_secret(reader)
    assert app.gives_secret(mint(api, app.path, reader))
    assert [app.gives_secret(token) for token in outsiders] == [False] * 3
    assert app.fetches(None, app.first) == {True}


@pytest.mark.parametrize("how", ["grant", "rename"])
def test_what_was_taken_back_in_private_has_no_grace(api, app, how, monkeypatch):
    monkeypatch.setattr(forks, "_STEPS_MAX", 0)  # a worker walks
    folder = f"{unique('public')}/"
    grant(api, "@anyone", "read", folder)
    app.take_back()
    if how == "grant":
        grant(api, "@anyone", "read", app.path)
    else:
        rename(api, app.path, f"{folder}app")
        app.path = f"{folder}app"
    assert not app.gives_secret(None)
    token = add_user(api).token
    assert not app.gives_secret(token)
    with quorepo.Client(app.endpoint, token=token) as outsider:
        with pytest.raises(errors.PermissionDenied, match="past files, which this user may not"):
            outsider.call(lfs_pb2.ListLfsFilesRequest(repository=app.path))
        with pytest.raises(errors.NotFound):
            outsider.commits.get(app.path, app.blob[:8])


def test_an_admin_opens_the_past_to_outsiders_or_closes_it_to_readers(api, client, app, later):
    reader, writer = (add_user(api, role, app.path).token for role in ("read", "write"))
    grant(api, "@anyone", "read", app.path)
    app.take_back()
    later(11)
    client.repositories.update(app.path, past_open=True)
    assert app.gives_secret(None)
    client.rules.set(app.path.removesuffix("app"), "*", close_past=True)
    assert [app.gives_secret(token) for token in (writer, reader, None)] == [True, False, False]
    assert not client.repositories.get(app.path).past_open
    with pytest.raises(errors.PermissionDenied, match="closes the past"):
        client.repositories.update(app.path, past_open=True)
