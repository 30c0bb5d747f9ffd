"""One fault, at any request to another server, changes no result. A lasting one is named."""

import contextlib
import http.client
import itertools
import json
import socket
import struct
import threading
from urllib.parse import urlsplit

import pytest
from support.git import git, refs_in, refs_of
from support.http_backend import backend
from support.importing import answer, configure
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.waiting import PATIENCE_S, eventually

from quorepo import errors
from quorepo.rpc.features.mirrors import forge_sessions, pauses, runner
from quorepo.types import MirrorFolder

FILES = b"one picture", b"another picture"
SECRET = "Basic c2VjcmV0"
FAULTS = "reset", "error", "cut", "expired"


class Forge:
    """git's server with an LFS API, behind a gateway that spoils the request number `at`."""

    def __init__(self, old, gateway):
        self.old, self.gateway = old, gateway
        self.files = {named(each)["oid"]: each for each in FILES}
        self.verified, self.expired, self.batches = set(), set(), itertools.count()
        self.fault, self.at, self.count, self.lock = "", None, 0, threading.Lock()
        self.is_hit, self.refs = False, refs_of(old.url)
        self.links, self.edit = gateway.url("store"), lambda _told: None
        self.hook = lambda _handler: False
        old.served.instead, gateway.instead = self._serve_lfs, self._relay

    def each_fault(self, fault):
        """Yields a new name for each request in turn, until the block has made no more."""
        self.fault = fault
        for self.at in itertools.count():
            self.count, self.is_hit = 0, False
            yield f"r{self.at}"
            if not self.is_hit:
                assert self.at >= len(FILES)
                return

    def _relay(self, handler):
        if self.hook(handler):
            return True
        with self.lock:
            if self.fault != "expired" or handler.path.startswith("/store/"):
                self.count += 1
            is_hit = self.count - 1 == self.at and not self.is_hit
            self.is_hit |= is_hit
        fault = self.fault if is_hit else ""

        if fault == "expired":  # and so it stays
            self.expired.add(handler.path)
        if handler.path in self.expired:
            answer(handler, (403, 410)[self.at % 2])
        elif fault == "error":
            answer(handler, 500)
        elif fault == "reset":
            reset(handler)
        else:
            self._pass_on(handler, is_cut=fault == "cut")
        return True

    def _pass_on(self, handler, *, is_cut):
        """A cut request takes effect, but only half of its answer arrives."""
        other = http.client.HTTPConnection(self.old.served.address, timeout=PATIENCE_S)
        with contextlib.closing(other):
            other.request(
                handler.command, handler.path, handler.body or None, dict(handler.headers)
            )
            response = other.getresponse()
            body = response.read()
        if is_cut and not body:
            return reset(handler)
        handler.send_response(response.status)
        handler.send_header("Content-Type", response.getheader("Content-Type", ""))
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        sent = body[: len(body) // 2] if is_cut else body
        handler.wfile.write(b"%x\r\n%s\r\n" % (len(sent), sent) if sent else b"")
        handler.wfile.write(b"" if is_cut else b"0\r\n\r\n")
        handler.close_connection = is_cut
        return None

    def _serve_lfs(self, handler):
        name = urlsplit(handler.path).path.rpartition("/")[2]
        if name == "batch":
            asked = json.loads(handler.body)
            objects = [self._told(asked["operation"], one) for one in asked["objects"]]
            answer(handler, 200, json.dumps({"objects": objects}).encode())
        elif len(name) != 64:
            return False
        elif handler.command == "GET":
            answer(handler, 200, self.files[name])
        elif handler.command == "PUT":
            self.files[name] = handler.body
            answer(handler, 200)
        else:
            self.verified.add(name)
            answer(handler, 200)
        return True

    def _told(self, operation, one):
        link = {"href": f"{self.links}/{one['oid']}?signature={next(self.batches)}"}
        if operation == "download":
            told = one | {"actions": {"download": link}}
        elif one["oid"] in self.verified:
            told = one
        else:
            told = one | {"actions": {"upload": link, "verify": link}}
        self.edit(told)
        return told

    def copy(self, name):
        """Serves the repository under another name too, and returns that URL."""
        (self.old.served.root / f"{name}.git").symlink_to(self.old.bare)
        return self.gateway.url(f"{name}.git")

    def empty(self, name):
        bare = self.old.served.root / f"{name}.git"
        git("init", "--quiet", "--bare", str(bare))
        git("--git-dir", str(bare), "config", "http.receivepack", "true")
        self.files.clear()
        self.verified.clear()
        return bare


def reset(handler):
    handler.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    handler.connection.close()
    handler.close_connection = True
    return True


@pytest.fixture
def forge(old, tmp_path, monkeypatch):
    monkeypatch.setattr(forge_sessions, "_PAUSE_S", 0)
    monkeypatch.setattr(runner, "_READ_PAUSE_S", 0)
    old.work.commit("pictures", {f"{n}.bin": pointer(each) for n, each in enumerate(FILES)})
    old.push("main")
    with backend(tmp_path) as gateway:
        yield Forge(old, gateway)


def run_import(client, path, url, **options):
    return client.imports.wait(client.imports.start(path, url, **options).name)


def first_run(client, path, url, direction, **options):
    """Returns a new mirror's status after its first run, and removes the mirror."""
    client.mirrors.add(path, url, direction, **options)
    status = eventually(
        lambda: [
            mirror.status
            for mirror in client.mirrors.list(path)
            if mirror.status.success_time or mirror.status.last_error
        ]
    )[0]
    client.mirrors.remove(path, url)
    return status


def run_mirror(client, path, url, direction, **options):
    """Waits for a new mirror's first run, which must copy everything."""
    status = first_run(client, path, url, direction, **options)
    assert (status.last_error, list(status.left_alone), status.warning) == ("", [], "")


def assert_copied(api, forge, path):
    assert refs_of(api.under_test.url(path)) == forge.refs
    assert [Lfs(api.under_test.address, path).download(each) for each in FILES] == list(FILES)


def add_folder(forge, team, authorization="", **options):
    folder = MirrorFolder(**{"wait_s": PATIENCE_S, "refuse_stale": True} | options)
    forge.old.client.mirrors.add(
        f"{team}/", forge.gateway.url(""), "pull", authorization=authorization, folder=folder
    )


@pytest.mark.parametrize("fault", FAULTS)
def test_an_import_survives_a_fault_at_each_request(api, client, forge, team, fault):
    for name in forge.each_fault(fault):
        done = run_import(client, f"{team}/{name}", forge.copy(name), lfs="require")
        assert (done.state, done.lfs.files, done.lfs.warning) == ("done", len(FILES), "")
        assert "could not be listed" not in str(done)
        assert_copied(api, forge, f"{team}/{name}")


@pytest.mark.parametrize("fault", ["reset", "expired"])  # it reads answers as an import does
def test_a_pull_mirror_survives_a_fault_at_each_request(api, client, forge, team, fault):
    for name in forge.each_fault(fault):
        run_mirror(client, f"{team}/{name}", forge.copy(name), "pull")
        assert_copied(api, forge, f"{team}/{name}")


@pytest.mark.parametrize("fault", FAULTS)
def test_a_push_mirror_survives_a_fault_at_each_request(api, client, forge, old, fault):
    run_import(client, old.path, forge.copy("source"))
    for name in forge.each_fault(fault):
        bare = forge.empty(name)
        run_mirror(client, old.path, forge.gateway.url(bare.name), "push")
        assert refs_in(bare) == refs_in(old.bare)
        assert (set(forge.files.values()), forge.verified) == (set(FILES), set(forge.files))


@pytest.mark.parametrize("fault", FAULTS)
def test_clone_through_a_cache_survives_a_fault_at_each_request(api, forge, team, tmp_path, fault):
    add_folder(forge, team, on_demand=True)
    for name in forge.each_fault(fault):
        forge.copy(name)
        path, clone = f"{team}/{name}", tmp_path / f"job-{name}"
        git("clone", "--quiet", "--bare", api.under_test.url(path), str(clone))
        assert refs_in(clone) == refs_in(forge.old.bare)
        assert Lfs(api.under_test.address, path).codes("download", *FILES) == ["link"] * 2


def test_a_discarded_pack_does_not_count_against_the_size_limit(api, client, forge, team):
    size = run_import(client, f"{team}/a", forge.copy("a"), lfs="skip").bytes_done
    former = api.under_test.edge.config.imports.bytes_max
    forge.fault, forge.at, forge.count = "cut", 2, 0
    configure(api, bytes_max=size + 200)
    try:
        assert run_import(client, f"{team}/b", forge.copy("b"), lfs="skip").state == "done"
    finally:
        configure(api, bytes_max=former)


def test_downloaded_files_are_kept_when_the_lfs_server_goes_down(client, forge, path):
    batches, last = itertools.count(), named(FILES[-1])["oid"]
    forge.hook = lambda it: (
        (last in it.path or (it.path.endswith("/batch") and next(batches))) and reset(it)
    )
    done = run_import(client, path, forge.copy("app"), lfs="try")
    assert (done.lfs.files, done.lfs.files_missing) == (1, 1)


@pytest.mark.parametrize("on_demand", [True, False])
def test_an_outage_is_not_reported_as_a_missing_file(api, forge, team, on_demand):
    add_folder(forge, team, on_demand=on_demand, refuse_stale=False)
    lfs = Lfs(api.under_test.address, f"{team}/{forge.old.bare.stem}")
    assert lfs.codes("download", FILES[0]) == ["link"]
    forge.hook = reset
    assert lfs.codes("download", FILES[0], b"a new picture") == ["link", 503]


def test_server_error_for_one_file_of_a_batch_is_not_reported_as_a_missing_file(api, forge, team):
    def spoil(told):
        del told["actions"]
        told["error"] = {"code": 503, "message": "busy"}

    add_folder(forge, team, on_demand=True, refuse_stale=False)
    forge.edit = spoil
    lfs = Lfs(api.under_test.address, f"{team}/{forge.old.bare.stem}")
    assert lfs.codes("download", FILES[0]) == [503]


@pytest.mark.parametrize(
    ("place", "is_authenticated", "wants", "sent"),
    [
        ("store", False, "", {""}),
        ("store", False, SECRET, {"", SECRET}),
        ("app.git/info/lfs/objects", False, SECRET, {SECRET}),
        ("app.git/info/lfs/objects", True, "", {""}),
    ],
)
def test_lfs_download_url_gets_the_credential_only_if_git_lfs_would_send_it(
    client, forge, path, place, is_authenticated, wants, sent
):
    def check(handler):
        given = handler.headers.get("Authorization", "")
        if is_wrong := "?signature" in handler.path and given != wants:
            answer(handler, 400 if given else 401)
        return is_wrong

    forge.links, forge.hook = forge.gateway.url(place), check
    forge.edit = lambda told: told.update(authenticated=is_authenticated)
    assert run_import(client, path, forge.copy("app"), authorization=SECRET).lfs.files == 2
    assert {given for asked, given in forge.gateway.seen if "?signature" in asked} == sent


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_redirected_upload_resends_its_body_but_no_credential(client, forge, old, tmp_path, status):
    def redirect(handler):
        if handler.command == "PUT":
            answer(handler, status, Location=store.url(handler.path[1:]))
        return handler.command == "PUT"

    def take(handler):
        assert (handler.command, handler.headers["X-Link"]) == ("PUT", "kept")
        assert not {"Authorization", "Cookie", "X-Echo"} & set(map(str.title, handler.headers))
        return forge._serve_lfs(handler)

    def add_headers(told):
        if upload := told.get("actions", {}).get("upload"):
            own = {"Authorization": "Bearer link", "Cookie": "a=b", "X-Echo": SECRET}
            upload["header"] = own | {"X-Link": "kept"}

    run_import(client, old.path, forge.copy("source"))
    bare = forge.empty("copy")
    with backend(tmp_path) as store:
        forge.hook, forge.edit, store.instead = redirect, add_headers, take
        run_mirror(client, old.path, forge.gateway.url(bare.name), "push", authorization=SECRET)
    assert (set(forge.files.values()), forge.verified) == (set(FILES), set(forge.files))


@pytest.mark.parametrize(
    ("method", "status", "kind"),
    [
        ("PUT", 303, "text/html"),
        ("PUT", 307, "text/plain"),
        ("PUT", 200, "text/html"),
        ("POST", 303, "text/html"),  # of the verification
    ],
)
def test_a_sign_in_page_does_not_count_as_a_stored_file(client, forge, old, method, status, kind):
    def sign_in(handler):
        is_link = handler.command == method and handler.path.startswith("/store/")
        if is_link and status != 200:
            answer(handler, status, Location="/sign-in")
        elif is_link or handler.path == "/sign-in":
            answer(handler, 200, b"Sign in", Content_Type=kind)
        return is_link or handler.path == "/sign-in"

    run_import(client, old.path, forge.copy("source"))
    bare, forge.hook = forge.empty("copy"), sign_in
    if method == "PUT":
        forge.edit = lambda told: told["actions"].pop("verify")
    ended = first_run(client, old.path, forge.gateway.url(bare.name), "push")
    assert "did not store an LFS file" in ended.last_error
    assert refs_in(bare) == {}


def test_empty_200_confirms_an_lfs_upload_whatever_its_content_type(client, forge, old):
    """Google's buckets call it HTML, and some servers offer every upload again."""
    run_import(client, old.path, forge.copy("source"))
    bare = forge.empty("copy")
    forge.hook = lambda it: it.command == "PUT" and not answer(it, 200, Content_Type="text/html")
    forge.edit = lambda told: told["actions"].pop("verify")
    run_mirror(client, old.path, forge.gateway.url(bare.name), "push")


def test_error_explains_that_the_credential_is_not_sent_to_another_origin(
    client, forge, path, tmp_path
):
    with backend(tmp_path) as elsewhere:
        elsewhere.authorization, forge.links = SECRET, elsewhere.url("store")
        with pytest.raises(errors.SourceFailed, match="only to the URL's own origin") as failed:
            run_import(client, path, forge.copy("app"), authorization=SECRET)
    assert "try again later" not in str(failed.value)
    assert {given for _path, given in elsewhere.seen} == {""}


def test_legacy_links_field_is_accepted_in_place_of_lfs_actions(client, forge, path):
    forge.edit = lambda told: told.update(_links=told.pop("actions"))
    assert run_import(client, path, forge.copy("app")).lfs.files == 2


@pytest.mark.parametrize("status", [401, 410])
def test_import_error_quotes_the_forges_refusal_with_the_credential_redacted(
    client, forge, path, status
):
    words = b"app passwords are retired: c2VjcmV0"
    forge.hook = lambda it: not answer(it, status, words, Content_Type="text/plain")
    with pytest.raises(errors.SourceFailed, match=r"app passwords are retired: \*\*\*"):
        run_import(client, path, forge.copy("app"), authorization=SECRET)


@pytest.mark.parametrize("on_demand", [True, False])
def test_credential_refused_by_the_forge_pauses_requests_of_all_mirrors_that_use_it(
    api, client, forge, team, on_demand
):
    def is_served(name):
        url = api.under_test.url(f"{team}/{name}")
        return git("ls-remote", url, check=False, timeout_s=30).returncode == 0

    names, expired = "abcde", f"Bearer {team}"
    add_folder(forge, team, expired, on_demand=on_demand)
    for name in names:
        forge.copy(name)
    assert all(map(is_served, names))

    forge.old.served.authorization = SECRET
    forge.gateway.seen.clear()
    assert not any(map(is_served, names * 2))
    assert len(forge.gateway.seen) <= pauses._REFUSALS_MAX + 1  # a retry may be under way

    client.mirrors.resume(f"{team}/", authorization=SECRET)
    assert all(map(is_served, names))


def test_401s_for_other_repositories_do_not_pause_a_working_mirror(api, forge, team):
    add_folder(forge, team, SECRET, on_demand=True)
    forge.hook = lambda it: it.path.startswith("/absent") and not answer(it, 401)
    url = api.under_test.url(f"{team}/{forge.old.bare.stem}")
    refs = refs_of(url)
    for number in range(5):
        git("ls-remote", api.under_test.url(f"{team}/absent{number}"), check=False)
    assert sum(asked.startswith("/absent") for asked, _ in forge.gateway.seen) == 3
    assert refs_of(url) == refs
