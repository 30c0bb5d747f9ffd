"""Who still gets what a force push took back, by git and by the API, and for how long."""

import subprocess

import pytest
from support.access import add_user, grant, mint, rename, revoke, unique
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.pages import Browser
from support.ssh import make_key, needs_openssh, ssh_command, with_key

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads import fork_walks, forks
from quorepo.storage.git.protocol.pktline import FLUSH, encode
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
        self.tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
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
            done = git(*config, "fetch", *options, url, oid, cwd=folder, check=False)
            refusal = "not our ref" if token else "could not read Username"
            assert done.returncode == 0 or refusal in done.stderr, done.stderr
            outcomes.add(done.returncode == 0)
        return outcomes

    def gives_secret(self, token):
        """Every way agrees, and the commits that `main` reaches are served all the same."""
        outcomes = self.fetches(token, self.secret)
        outcomes |= self.fetches(token, self.blob, "--filter=blob:none")
        if token:
            outcomes.add(self.api_gives_secret(token))
        [outcome] = outcomes
        return outcome

    def api_gives_secret(self, token):
        outcomes, path = set(), self.path
        with quorepo.Client(self.endpoint, token=token) as client:
            assert client.commits.get(path, self.first).oid == self.first
            for read in (
                lambda: client.blobs.get(path, self.blob),
                lambda: list(client.blobs.read(path, self.blob)),
                lambda: not next(client.blobs.batch(path, [self.blob])).missing,
                lambda: list(client.commits.tree(path, self.tree)),
                lambda: client.blobs.file(path, "key", self.secret),
                lambda: client.commits.get(path, self.secret[:10]),
                lambda: list(client.commits.list(path, self.secret)),
                lambda: list(client.blobs.list(path, self.secret)),
            ):
                try:
                    outcomes.add(bool(read()))
                except errors.NotFound:
                    outcomes.add(False)
        [outcome] = outcomes
        return outcome


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """An edge that also serves SSH."""
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    with serving_api(folder / "data", ssh={"host_key_files": [folder / "host"]}) as api:
        yield api


@pytest.fixture
def app(api, endpoint, work, tmp_path):
    return Repository(api, endpoint, work, tmp_path)


@pytest.fixture
def later(api, monkeypatch):
    """Only the clock goes on, as in a cluster where nobody writes."""
    directory = api.under_test.edge.replica.directory
    now_ms = directory.now_ms
    return lambda minutes: monkeypatch.setattr(
        directory, "now_ms", lambda: now_ms() + minutes * MINUTE_MS
    )


def test_force_pushed_commit_is_readable_briefly_by_the_public_and_longer_by_readers(
    api, app, later
):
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
def test_commit_dropped_while_private_is_not_readable_once_the_repository_is_public(
    api, app, how, monkeypatch
):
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


def test_admin_can_open_old_commits_to_the_public_or_close_them_to_readers(api, client, app, later):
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


def test_reader_cannot_get_commits_that_were_dropped_before_its_grant(api, app, later):
    early, returning = (add_user(api, "read", app.path) for _ in range(2))
    revoke(api, returning.user, app.path)
    app.take_back()
    late = add_user(api, "read", app.path)
    for reader in (early, returning):
        grant(api, reader.user, "read", app.path)
    assert not app.gives_secret(late.token)
    later(11)
    assert [app.api_gives_secret(one.token) for one in (early, returning)] == [True, False]
    assert not app.api_gives_secret(mint(api, app.path))  # an admin's token for somebody else


def test_old_commits_are_readable_only_since_the_user_last_gained_access(api, client, app):
    folder, other, group = app.path.removesuffix("app"), f"{unique('other')}/", f"@{unique('g')}"
    member, excluded, disabled, purged = (add_user(api, "read", folder) for _ in range(4))
    joiner, neighbour = add_user(api), add_user(api, "read", other)
    grant(api, group, "read", folder)
    grant(api, excluded.user, "none", app.path)
    client.users.disable(disabled.user)
    client.access.revoke(purged.user, "/", all_below=True)
    app.take_back()

    for user in (member, joiner):
        client.users.add_to_group(group, user.user)
    revoke(api, member.user, folder)
    revoke(api, excluded.user, app.path)
    client.users.enable(disabled.user)
    grant(api, purged.user, "read", folder)
    users = (member, joiner, excluded, disabled, purged)
    assert [app.api_gives_secret(user.token) for user in users] == [True] + [False] * 4

    grant(api, member.user, "read", other)
    rename(api, app.path, f"{other}app")
    app.path = f"{other}app"
    assert [app.api_gives_secret(user.token) for user in (member, neighbour)] == [True, False]


def test_reading_a_dropped_blob_by_id_walks_history_in_short_jobs_and_a_path_read_does_not(
    api, app, monkeypatch
):
    app.take_back()
    walks = api.under_test.edge.base.metrics.queries.labels("reached", "worker")._value
    monkeypatch.setattr(fork_walks, "_WALK_S", 0)
    with quorepo.Client(app.endpoint, token=add_user(api, "read", app.path).token) as reader:
        before = walks.get()
        assert reader.blobs.file(app.path, "README").data == b"hello again\n"
        assert walks.get() == before
        with pytest.raises(errors.NotFound):
            reader.blobs.get(app.path, app.blob)
        assert walks.get() > before + 1


def test_reading_an_object_of_the_default_branch_loads_no_past_ref_values(api, app, monkeypatch):
    monkeypatch.delattr(forks, "ref_values")
    with quorepo.Client(app.endpoint, token=add_user(api, "read", app.path).token) as reader:
        assert reader.blobs.get(app.path, app.blob).data == app.path.encode()
        assert reader.commits.get(app.path, app.first).oid == app.first


def test_a_cached_answer_does_not_outlive_a_change_of_the_hidden_refs(api, app, monkeypatch):
    app.work.git("push", "-q", api.under_test.url(app.path), "main:refs/internal/fix")
    app.take_back()
    settings = vars(api.under_test.edge.config.git)  # as when a member joins
    with quorepo.Client(app.endpoint, token=add_user(api, "read", app.path).token) as reader:
        monkeypatch.setitem(settings, "hidden_refs", ("refs/other",))
        assert reader.blobs.get(app.path, app.blob).data == app.path.encode()

        monkeypatch.setitem(settings, "hidden_refs", ("refs/internal",))
        with pytest.raises(errors.NotFound):
            reader.blobs.get(app.path, app.blob)


@pytest.fixture(params=["new reader", "writer of a fork"])
def outsider(request, api, client, app):
    """A user of `app.path` who may not read the last two commits, nor the second's LFS file."""
    lfs = Lfs(api.under_test.address, app.path)
    lfs.upload(b"kept")
    lfs.upload(b"secret")
    app.work.commit("large", {"secret.bin": pointer(b"secret")})
    app.work.git("push", "-q", api.under_test.url(app.path), "main")
    app.work.git("push", "-qf", api.under_test.url(app.path), "main~2:main")
    if request.param == "new reader":
        return add_user(api, "read", app.path)
    app.path = client.repositories.fork(app.path, f"{app.path}-fork").path
    return add_user(api, "write", app.path)


def test_pages_raw_files_and_archives_withhold_old_commits(api, app, outsider):
    browser = Browser(api.under_test.address).sign_in(outsider.token)
    for page in (
        "commit/{}", "commit/{}.patch", "commits/{}", "compare/main...{}", "tree/{}", "lfs/{}",
        "blob/{}/README", "blame/{}/README", "search?q=e&rev={}", "raw/{}/README",
        "archive/{}.zip", "archive/{}.tar.gz",
    ):  # fmt: skip
        oids = (app.first, app.secret, app.secret[:10], app.tree, app.blob)
        statuses = [browser.get(f"/{app.path}.git/{page.format(oid)}").status for oid in oids]
        assert statuses == [200, 404, 404, 404, 404], page


@needs_openssh
def test_ssh_withholds_old_commits_and_their_files(api, client, app, outsider, tmp_path):
    key, address = tmp_path / "key", api.under_test.edge.config.listen.ssh
    client.users.add_key(outsider.user, make_key(key))
    url = f"ssh://git@{address}/{app.path}"

    def succeeds(*arguments):
        git("init", "-q", str(folder := tmp_path / unique("clone")))
        return git(*arguments, cwd=folder, environment=with_key(key), check=False).returncode == 0

    for version in "02":
        fetch = ("-c", f"protocol.version={version}", "fetch", "--filter=blob:none", url)
        oids = (app.first, app.secret, app.tree, app.blob)
        assert [succeeds(*fetch, oid) for oid in oids] == [True, False, False, False]

    archive = ("archive", "--output=files.tar", f"--remote={url}")
    names = ("main", app.secret, f"{app.secret}:", app.tree)
    assert [succeeds(*archive, name) for name in names] == [True, False, False, False]

    host, port = address.split(":")
    transfer = f"git-lfs-transfer {app.path} download"
    command = [*ssh_command(key), "-p", port, f"git@{host}", transfer]
    for content in (b"kept", b"secret"):
        lines = ("version 1", f"get-object {named(content)['oid']}", "quit")
        sent = b"".join(encode(f"{line}\n".encode()) + FLUSH for line in lines)
        answer = subprocess.run(command, input=sent, capture_output=True, check=True).stdout
        assert (content in answer) == (content == b"kept")
