"""LFS files follow the rights and rules of their repository; a transfer token adds nothing."""

import contextlib
import http.client
import os

import pytest
from support.access import (
    add_user,
    create,
    delete,
    grant,
    mint,
    reading,
    rename,
    revoke,
    revoke_token,
)
from support.callbacks import NO, SECRET, serving_hook
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.issuers import Platform
from support.lfs_http import Lfs, message, named
from support.waiting import eventually

from quorepo.rpc.edge.access.users_file import FileUsers

FILE, NEW = b"the content", b"new content"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=callbacks) as api:
        yield api


@pytest.fixture
def app(api, team):
    """A repository with FILE."""
    Lfs(api.under_test.address, f"{team}/app").upload(FILE)
    return f"{team}/app"


@pytest.fixture
def lfs(api, app):
    return lambda token=TOKEN, path=app: Lfs(api.under_test.address, path, token)


def statuses(lfs):
    return lfs.batch("download", FILE).status, lfs.batch("upload", NEW).status


def test_lfs_requires_the_same_permissions_as_git(api, lfs, app, team):
    reader, outsider = add_user(api, "read", app), add_user(api)
    assert statuses(lfs(reader.token)) == (200, 403)
    assert statuses(lfs("")) == statuses(lfs("wrong")) == (401, 401)
    assert lfs("").batch("download", FILE).headers["LFS-Authenticate"].startswith("Basic")
    hidden, absent = (lfs(outsider.token, at).batch("download", FILE) for at in (app, f"{team}/no"))
    assert (hidden.status, hidden.body.replace(b"/app", b"/no")) == (404, absent.body)
    grant(api, "@anyone", "read", app)
    assert lfs("").download(FILE) == FILE
    assert statuses(lfs("")) == (200, 401)


def test_knowing_an_oid_neither_downloads_another_repositorys_file_nor_skips_upload(
    api, client, lfs, app
):
    create(api, f"{app}-2")
    other = lfs(path=f"{app}-2")
    assert (other.codes("download", FILE), other.codes("upload", FILE)) == ([404], ["link"])
    target = f"/{app}-2/info/lfs/objects/{named(FILE)['oid']}"
    assert other.ask("GET", target, None, other.headers).status == 404
    assert other.follow(other.link("upload", FILE), bytes(len(FILE))).status == 422
    assert other.codes("download", FILE) == [404]
    client.repositories.fork(app, f"{app}-fork")
    assert lfs(path=f"{app}-fork").download(FILE) == FILE


def test_transfer_token_is_valid_for_one_repository_and_operation(api, lfs, app):
    admin, other = lfs(), lfs(path=f"{app}-2")
    other.upload(FILE)
    down, up = admin.link("download", FILE), admin.link("upload", NEW)
    assert admin.follow({**up, "header": down["header"]}, NEW).status == 403
    assert admin.follow({**down, "header": up["header"]}).status == 403
    assert other.follow({**other.link("download", FILE), "header": down["header"]}).status == 403
    git = f"/{app}/info/refs?service=git-upload-pack"
    assert admin.ask("GET", git, None, down["header"]).status == 401
    forged = down["header"]["Authorization"][:-10] + "A" * 10
    assert admin.follow(down, Authorization=forged).status == 401
    delete(api, app)
    admin.upload(FILE)  # another repository at the same path
    assert admin.follow(down).status == 403


def test_transfer_token_expires_after_a_day_but_a_running_upload_completes(api, lfs, monkeypatch):
    admin, edge = lfs(), api.under_test.edge
    link, now_ms = admin.link("upload", NEW), edge.replica.directory.now_ms()
    with contextlib.closing(admin.begin(link, len(NEW))) as upload:
        eventually(edge.base.metrics.in_flight.labels("lfs")._value.get)
        monkeypatch.setattr(edge.replica.directory, "now_ms", lambda: now_ms + 23 * 3_600_000)
        again = admin.link("upload", NEW, headers=link["header"])
        assert again["expires_in"] <= 3600
        monkeypatch.setattr(edge.replica.directory, "now_ms", lambda: now_ms + 25 * 3_600_000)
        upload.send(NEW)
        assert upload.getresponse().status == 200
    assert "expired" in message(admin.follow(again, NEW))[1]


@pytest.mark.parametrize("kind", ["user", "minted", "issued", "guest", "file"])
def test_transfer_token_is_revoked_with_the_credential_it_came_from(
    api, client, lfs, app, team, kind, monkeypatch
):
    user, platform = add_user(api, "read", app), Platform(api, f"{team}/")
    users_file = api.under_test.edge.base.users_file
    with serving_hook() as hook:
        hook.answer = lambda asked: {"allow": True, "user": "ann"}
        client.callbacks.set(f"{team}/", hook.url, secret=SECRET, authenticates=True, remember_s=1)
        token, end = {
            "user": (user.token, lambda: revoke_token(api, user)),
            "minted": (mint(api, app, user.token), lambda: revoke_token(api, user)),
            "issued": (
                platform.token(repositories=[app]),
                lambda: Platform(api, f"{team}/", name=platform.name),  # with another key
            ),
            "guest": ("of-the-forge", lambda: setattr(hook, "answer", lambda asked: NO)),
            "file": (TOKEN, lambda: monkeypatch.setattr(users_file, "users", FileUsers({}, {}))),
        }[kind]
        link = lfs(token).link("download", FILE)
        assert token not in str(link)
        assert lfs().follow(link).body == FILE
        end()
        eventually(lambda: lfs().follow(link).status == 401)


@pytest.mark.parametrize("reads_source", [True, False])
def test_guest_downloads_source_file_via_a_fork_only_if_the_callback_lists_the_source(
    api, client, lfs, app, team, reads_source
):
    fork = client.repositories.fork(app, f"{team}/fork").path
    grant(api, "@anyone", "read", fork)
    lfs().upload(NEW)
    listed = {"repositories": [fork, app]} if reads_source else {}
    with serving_hook() as hook:
        hook.answer = lambda asked: {"allow": True, "user": "ann", **listed}
        client.callbacks.set(f"{team}/", hook.url, secret=SECRET, authenticates=True)
        guest = lfs("of-the-forge", fork)
        assert guest.codes("download", NEW) == ["link" if reads_source else 404]
        if reads_source:
            assert guest.download(NEW) == NEW
    assert lfs("", fork).codes("download", FILE, NEW) == ["link", 404]


def test_running_transfers_are_aborted_when_the_grant_is_revoked(api, lfs, app):
    user, large = add_user(api, "write", app), os.urandom(24_000_000)
    own = lfs(user.token)
    own.upload(large)
    with (
        contextlib.closing(own.begin(own.link("download", large))) as download,
        contextlib.closing(own.begin(own.link("upload", NEW), len(NEW))) as upload,
    ):
        answer = download.getresponse()
        running = api.under_test.edge.base.metrics.in_flight.labels("lfs")
        eventually(lambda: running._value.get() == 2)
        revoke(api, user.user, app)
        upload.send(NEW)
        assert upload.getresponse().status == 404
        eventually(lambda: running._value.get() == 0)
        with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
            answer.read()
    assert lfs().codes("download", NEW) == [404]


def test_running_upload_fails_if_its_repository_is_renamed_out_of_the_grant(api, lfs, app, team):
    own = lfs(add_user(api, "write", f"{team}/").token)
    with contextlib.closing(own.begin(own.link("upload", NEW), len(NEW))) as upload:
        eventually(lambda: any(ctx.used for ctx in list(api.under_test.edge.access.guard.contexts)))
        rename(api, app, f"{team}-secret/app")
        upload.send(NEW)
        answer = upload.getresponse()
        assert (answer.status, b"secret" in answer.read()) == (404, False)


def test_lfs_enforces_the_scope_of_a_signed_token(api, lfs, app, team):
    platform, new = Platform(api, f"{team}/"), f"{team}/new"

    def token(*operations, **more):
        return platform.token(repositories=[f"{team}/"], operations=operations, **more)

    assert statuses(lfs(token("read"))) == statuses(lfs(token("write", refs=[]))) == (200, 403)
    assert statuses(lfs(token("write", refs=[{"pattern": "agent/*"}]))) == (200, 200)
    assert lfs(token("write"), new).batch("upload", NEW).status == 403
    assert reading(api, new, TOKEN) == "NOT_FOUND"


def test_an_upload_creates_a_repository_as_a_push_would(api, client, lfs, app, team, monkeypatch):
    user, new = add_user(api, "write", f"{team}/"), f"{team}/new"
    assert lfs(user.token, new).codes("upload", {"oid": "bad", "size": 1}) == [422]
    assert reading(api, new, TOKEN) == "NOT_FOUND"
    lfs(user.token, new).upload(NEW)
    delete(api, new, user.token)  # its creator is its admin
    rename(api, app, f"{team}/moved")
    status, why = message(lfs().batch("upload", NEW))
    assert (status, f"renamed to '{team}/moved'" in why) == (404, True)
    assert lfs(path=f"{team}/moved").download(FILE) == FILE
    pushes = api.under_test.edge.writes.pushes
    closed = pushes.push_config.model_copy(update={"create_on_push": False})
    monkeypatch.setattr(pushes, "push_config", closed)
    assert "quorepo repo create" in message(lfs(path=new).batch("upload", NEW))[1]


def test_read_only_repository_refuses_uploads(client, lfs, app):
    link = lfs().link("upload", NEW)
    client.repositories.update(app, read_only=True)
    assert statuses(lfs()) == (200, 409)
    assert "read-only" in message(lfs().follow(link, NEW))[1]


def test_lfs_uploads_obey_the_repository_size_limit_but_not_file_or_push_size_limits(
    api, client, lfs, app, team, work
):
    one, two, three = (os.urandom(4000) for _ in range(3))
    early = lfs().link("upload", three)
    sizes = {"max_file_bytes": 3500, "max_push_bytes": 3900, "max_repository_bytes": 10_000}
    client.rules.set(f"{team}/", "*", **sizes)
    assert lfs().codes("upload", one, one, two, three) == ["link", "link", "link", 413]
    lfs().upload(one)
    lfs().upload(two)
    assert "(over 10000)" in message(lfs().follow(early, three))[1]
    work.commit("too much", {"noise": os.urandom(3000)})
    assert "(over 10000)" in work.git("push", api.under_test.url(app), "main", check=False).stderr
    client.repositories.fork(app, f"{app}-fork")
    lfs(path=f"{app}-fork").upload(three)
    work.git("push", api.under_test.url(f"{app}-fork"), "main")


def test_the_audit_and_the_metrics_count_transfers(api, client, lfs, app):
    user, metrics = add_user(api, "read", app), api.under_test.edge.base.metrics
    counters = metrics.lfs_transfers.labels("download", "ok"), metrics.bytes_sent.labels("lfs")
    before = [counter._value.get() for counter in counters]
    lfs(user.token).download(FILE)
    lfs(user.token).batch("upload", NEW)
    assert [counter._value.get() for counter in counters] == [before[0] + 1, before[1] + len(FILE)]
    records = [record for page in client.audit.pages(app) for record in page.records]
    assert {(each.user, each.action, each.reason) for each in records} >= {
        ("admin", "lfs_upload", ""),
        (user.user, "lfs_download", ""),
        (user.user, "lfs_batch", "PERMISSION_DENIED"),
    }
