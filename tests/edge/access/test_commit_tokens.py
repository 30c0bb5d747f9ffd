"""A token that names a commit reads it after a force push, and nothing else of the past."""

import contextlib
import json
import time

import pytest
from support.access import add_user, grant, rename, revoke, unique
from support.cli import runner
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api
from support.issuers import Platform
from support.oidc import AUDIENCE, serving_provider
from support.raw_http import ZERO, commands, push

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.types import RefUpdate

JOB_AND_HISTORY = {"parent", "job"}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(folder, git={"hidden_refs": ["refs/internal"]}, callbacks=callbacks) as api:
        yield api


class App:
    """A repository whose branches `parent - job - child` and `sibling` were deleted long ago."""

    def __init__(self, api, endpoint, team, work, monkeypatch):
        self.api, self.endpoint, self.work, self.path = api, endpoint, work, f"{team}/app"
        self.earlier = add_user(api, "read", f"{team}/")
        work.commit("root")
        self.oids = {}
        for branch, names in (("a", ("parent", "job", "child")), ("b", ("sibling",))):
            work.git("switch", "-q", "-c", branch, "main")
            self.oids |= {name: work.commit(name, {"file": name}) for name in names}
        self.job = self.oids["job"]
        self.fill(self.path)
        self.writer, self.later = (add_user(api, role, f"{team}/") for role in ("write", "read"))

        now_ms = Directory.now_ms  # the grace for running fetches is over
        monkeypatch.setattr(Directory, "now_ms", lambda directory: now_ms(directory) + 660_000)

    def fill(self, path):
        self.work.git("push", "-q", self.api.under_test.url(path), "main", "a", "b")
        self.work.git("push", "-q", self.api.under_test.url(path), ":a", ":b")

    def mint(self, minter, path=None, **options):
        with quorepo.Client(self.endpoint, token=minter) as client:
            return client.access.mint_token(path or self.path, **options).token

    def past(self, token, path=None):
        """Returns the names of the deleted commits that a token gets, alike by git and the API."""
        path, by_api = path or self.path, set()
        with quorepo.Client(self.endpoint, token=token) as client:
            for oid in self.oids.values():
                with contextlib.suppress(errors.NotFound):
                    by_api.add(client.blobs.file(path, "file", oid).data.decode())

        by_git = set()
        for name, oid in self.oids.items():
            git("init", "-q", "--bare", str(folder := self.work.path.parent / unique("job")))
            config = f"http.extraHeader=Authorization: Bearer {token}"
            url = f"http://{self.api.under_test.address}/{path}.git"
            done = git("-c", config, "fetch", "--depth=1", url, oid, cwd=folder, check=False)
            assert done.returncode == 0 or "not our ref" in done.stderr, done.stderr
            by_git |= set() if done.returncode else {name}
        assert by_git == by_api
        return by_git


@pytest.fixture
def app(api, endpoint, team, work, monkeypatch):
    return App(api, endpoint, team, work, monkeypatch)


def signed(platform, **claims):
    """Returns a token that is issued now, by the node's clock."""
    return platform.token(iat=660, exp=1200, **claims)


def test_only_a_token_that_names_an_old_commit_can_read_it_and_its_history(app, endpoint, tmp_path):
    arguments = ("access", "token", app.path, "--commit", app.job, "-o", "json")
    minted = runner(tmp_path, endpoint)(*arguments, QUOREPO_TOKEN=app.writer.token)
    token = json.loads(minted.stdout)["token"]

    assert app.past(token) == JOB_AND_HISTORY
    assert app.past(app.mint(app.writer.token)) == set()
    with quorepo.Client(endpoint, token=token) as job:
        with pytest.raises(errors.PermissionDenied):
            list(job.refs.list(f"{app.path}.git/at/1.1"))
        with pytest.raises(errors.PermissionDenied):
            job.refs.update(app.path, [RefUpdate("refs/heads/a", app.job, None)])


def test_commit_claim_applies_only_to_the_tokens_own_repository(api, app, team):
    other, public = f"{team}/other", f"{team}/public"
    for path in (other, public):
        app.fill(path)
    grant(api, "@anyone", "read", public)
    token = app.mint(app.writer.token, commit=app.job, also_read=other)
    assert app.past(token, other) == app.past(token, public) == set()

    rename(api, app.path, f"{team}/renamed")
    assert app.past(token, f"{team}/renamed") == JOB_AND_HISTORY


def test_each_use_checks_that_the_minter_may_read_the_commit(api, app, team):
    writers, readers = (app.mint(one.token, commit=app.job) for one in (app.writer, app.earlier))
    assert app.past(writers) == app.past(readers) == JOB_AND_HISTORY

    grant(api, app.writer.user, "read", f"{team}/")  # so it is a reader who came later
    revoke(api, app.earlier.user, f"{team}/")
    grant(api, app.earlier.user, "read", f"{team}/")
    assert app.past(writers) == app.past(readers) == set()


def test_close_past_rule_disables_commit_tokens_of_readers_but_not_of_writers(app, client, team):
    writers, readers = (app.mint(one.token, commit=app.job) for one in (app.writer, app.earlier))
    client.rules.set(f"{team}/", "*", close_past=True)
    assert (app.past(writers), app.past(readers)) == (JOB_AND_HISTORY, set())


def test_a_jobs_token_can_narrow_itself_but_not_widen_itself(api, app, team):
    plain, named = app.mint(app.writer.token), app.mint(app.writer.token, commit=app.job)
    for minter, name in ((plain, "job"), (named, "child"), (named, "sibling")):
        with pytest.raises(errors.NotFound):
            app.mint(minter, commit=app.oids[name])
    assert app.past(app.mint(named)) == set()

    narrower = app.mint(named, commit=app.oids["parent"])
    assert app.past(narrower) == {"parent"}
    grant(api, app.writer.user, "read", f"{team}/")
    assert app.past(narrower) == set()


def test_commit_token_cannot_mint_a_token_for_other_old_commits(app):
    assert app.past(app.mint(app.earlier.token)) == set(app.oids)
    named = app.mint(app.earlier.token, commit=app.job)
    assert app.past(app.mint(named)) == set()
    with pytest.raises(errors.NotFound):
        app.mint(named, commit=app.oids["sibling"])


def test_token_minted_before_a_commit_was_dropped_can_mint_a_token_for_it(
    api, app, team, monkeypatch
):
    path = f"{team}/other"
    with monkeypatch.context() as patch:
        now_ms = Directory.now_ms
        patch.setattr(Directory, "now_ms", lambda directory: now_ms(directory) - 660_000)
        early = app.mint(TOKEN, f"{team}/")
    app.fill(path)
    assert app.past(app.mint(early, path, commit=app.job), path) == JOB_AND_HISTORY


def test_minting_refuses_a_withheld_commit_as_it_does_a_missing_one(app, client):
    hidden = app.work.commit("hidden")
    name = git("pack-objects", "--all", "../all", cwd=app.work.path, stdin=b"").stdout.strip()
    pack = (app.work.path.parent / f"all-{name}.pack").read_bytes()
    root = app.work.git("rev-parse", "main").stdout.strip()
    push(app.api.under_test, app.path, commands(f"{ZERO} {root} refs/heads/c") + pack)
    client.refs.update(app.path, [RefUpdate("refs/internal/x", hidden, None)])
    fork = client.repositories.fork(app.path, f"{app.path}-fork").path
    messages = set()
    for minter, path, oid in (
        (app.later.token, app.path, app.job),
        (app.later.token, app.path, "1" * 40),
        (app.writer.token, fork, app.job),
        (TOKEN, app.path, hidden),
    ):
        with pytest.raises(errors.NotFound) as refusal:
            app.mint(minter, path, commit=oid)
        messages.add(str(refusal.value).replace(oid, "ID").replace(path, "PATH"))
    assert len(messages) == 1


def test_minting_needs_the_full_id_of_a_commit_and_one_repository(app, team):
    tree = app.work.git("rev-parse", f"{app.job}:").stdout.strip()
    for commit in ("", "main", app.job[:12], "1" * 64, tree):
        with pytest.raises(errors.InvalidArgument):
            app.mint(TOKEN, commit=commit)
    with pytest.raises(errors.InvalidArgument):
        app.mint(TOKEN, f"{team}/", commit=app.job)


def test_commit_claim_is_honoured_only_from_an_issuer_with_write_access(api, app, team):
    platform = Platform(api, team)
    token = signed(platform, commit=app.job)
    assert app.past(token) == JOB_AND_HISTORY
    assert app.past(app.mint(token, commit=app.oids["parent"])) == {"parent"}
    assert app.past(signed(platform)) == set()
    assert app.past(signed(Platform(api, team, operations=["read"]), commit=app.job)) == set()


@pytest.mark.parametrize("case", ["folder", "two repositories", "no id", "no text", "other format"])
def test_malformed_or_multi_repository_commit_claim_is_ignored(api, app, team, case):
    claims = {
        "folder": {"repositories": [f"{team}/"]},
        "two repositories": {"repositories": [app.path, f"{team}/other"]},
        "no id": {"commit": "main"},
        "no text": {"commit": {"id": app.job}},
        "other format": {"commit": app.job.ljust(64, "0")},
    }[case]
    assert app.past(signed(Platform(api, team), **{"commit": app.job} | claims)) == set()


def test_commit_claim_in_an_oidc_token_is_ignored(app, client):
    with serving_provider() as provider:
        client.access.add_oidc_issuer(provider.name, provider.url, audience=AUDIENCE)
        client.access.bind(
            provider.name,
            "write",
            claims={"repository_id": "1"},
            repositories=app.path,
            operations=["write"],
        )
        client.access.bind(
            provider.name, "read", claims={"repository_id": "74"}, repositories=app.path
        )
        now_s = int(time.time()) + 660
        token = provider.token(iat=now_s, exp=now_s + 300, commit=app.job, repositories=[app.path])
        assert app.past(token) == set()
