"""An operation with steps in both groups blocks no path and opens nothing if it is interrupted."""

import contextlib
import hashlib
import http.client
import itertools
import threading

import pytest
from support import access
from support.access import unique
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.interruptions import at_every_step
from support.pages import Browser
from support.raw_http import blob_entry, blob_id, commands, pack, push
from support.waiting import PATIENCE_S

from quorepo import errors
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import import_pb2
from quorepo.v1 import repository_pb2 as pb

BLOB = b"content\n"
PACK = pack(blob_entry(BLOB))


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    narrow = {"refs_per_transaction_max": 1}
    with serving_api(tmp_path_factory.mktemp("node") / "data", limits=narrow) as api:
        yield api


class Paths:
    """Each operation prepares a path, and returns the request to interrupt."""

    def __init__(self, api, client):
        self.api, self.repositories, self.rules = api, client.repositories, client.rules
        self.ended = threading.Event()

    def _call(self, name, **fields):
        method, request = getattr(self.api.repositories, name), getattr(pb, f"{name}Request")
        return lambda: self._send(method, request(**fields))

    def _send(self, method, request):
        """Hangs up at the interruption, because a cancelled handler sends no answer."""
        call = method.future(request, metadata=[("authorization", f"Bearer {TOKEN}")])
        call.add_done_callback(lambda _call, ended=self.ended: ended.set())
        assert self.ended.wait(PATIENCE_S)
        call.cancel()

    def _closed(self, path):
        """Creates a repository whose own rule would refuse an atomic push to its successor."""
        made = self.repositories.create(path)
        self.rules.set(path, "refs/tags/*", max_push_bytes=1)
        return made.repository_id

    def interrupt(self, request, interruption):
        self.ended = interruption.cancelled
        with interruption, contextlib.suppress(http.client.HTTPException, OSError):
            request()
        self.ended = threading.Event()

    def refs(self, path):
        view = self.api.under_test.do(self.api.under_test.edge.replica.reads.find(path))
        return view and len(view.refs)

    def create(self, path):
        return self._call("CreateRepository", path=path)

    def push(self, path):
        line = f"{'0' * 40} {blob_id(BLOB)} refs/tags/pushed"
        body = commands(line, capabilities="report-status atomic") + PACK
        return lambda: push(self.api.under_test, path, body)

    def fork(self, path):
        self.repositories.create(f"{path}-source")
        return self._call("ForkRepository", path=f"{path}-source", new_path=path)

    def staged_import(self, path):
        refs = "".join(f"{blob_id(BLOB)} refs/tags/{name}\n" for name in "ab")
        bundle = f"# v2 git bundle\n{refs}\n".encode() + PACK
        part = import_pb2.CreateRepositoryFromBundleRequest
        header, digest = part.Header(path=path), hashlib.sha256(bundle).digest()
        parts = [part(header=header), part(chunk=bundle), part(sha256=digest)]
        return lambda: self._send(self.api.imports.CreateRepositoryFromBundle, iter(parts))

    def delete(self, path):
        self._closed(path)
        return self._call("DeleteRepository", path=path)

    def undelete(self, path):
        key = self._closed(f"{path}-deleted")
        self.repositories.delete(f"{path}-deleted")
        return self._call("UndeleteRepository", repository_id=key, path=path)

    def rename(self, path):
        old = self.repositories.create(unique("old")).path
        return self._call("RenameRepository", path=old, new_path=path)

    def rename_to_reserved(self, path):
        server = self.api.under_test
        server.do(
            server.edge.writes.repositories.reservations.reserve(path, Origin.of_node("gone"))
        )
        return self.rename(path)


@pytest.mark.parametrize("how", ["crash", "cancel"])
@pytest.mark.parametrize(
    "operation",
    ["create", "push", "fork", "staged_import", "delete", "undelete", "rename_to_reserved"],
)
@pytest.mark.parametrize(
    "following",
    ["push", *(pytest.param(n, marks=pytest.mark.slow) for n in ("create", "rename", "undelete"))],
)
def test_interrupted_operation_does_not_block_its_path_for_the_next_request(
    api, client, path, operation, how, following
):
    paths, numbers = Paths(api, client), itertools.count()
    for interruption in at_every_step(api.under_test, how):
        request = getattr(paths, operation)(here := f"{path}-{next(numbers)}")
        paths.interrupt(request, interruption)
        if paths.refs(here) is not None:  # the step that makes it exist was applied
            assert paths.refs(here) == {"push": 1, "staged_import": 2}.get(operation, 0)
            continue
        getattr(paths, following)(here)()
        assert paths.refs(here) == (following == "push")


class Restricted(Paths):
    """The same for a private repository on a public site, which one writer may only read."""

    def __init__(self, api, client):
        super().__init__(api, client)
        self.barred, self.low = (access.add_user(api, "write") for _ in range(2))

    def _call(self, name, **fields):
        return super()._call(name, request_id=str(new_request_uuid()), **fields)

    def _closed(self, path):
        for _ in range(2):  # a separate fork of two refs is staged
            access.push_tag(self.api, path)
        self._restrict(path)
        return self.repositories.get(path).repository_id

    def _restrict(self, path):
        for name, role in ("@anyone", "none"), (self.barred.user, "none"), (self.low.user, "read"):
            access.grant(self.api, name, role, path)

    def push(self, path):
        self._closed(path)
        self.repositories.delete(path)
        return super().push(path)

    def fork(self, path, separate=False):
        self._closed(f"{path}-source")
        target = pb.ForkTarget(path=path, separate=separate)
        return self._call("ForkRepository", path=f"{path}-source", fork_target=target)

    def separate_fork(self, path):
        return self.fork(path, separate=True)

    def staged_import(self, path):
        self._restrict(path.removesuffix("app"))
        return super().staged_import(path)

    def assert_hidden(self, folder):
        home_page = Browser(self.api.under_test.address).get("/").text
        for prefix in folder, ".importing/":
            assert access.listed(self.api, self.barred.token, path_prefix=prefix) == []
            assert prefix.rstrip("/") not in home_page
            for one in self.repositories.list(prefix):
                assert not access.can_fetch(self.api, one.path, "")


@pytest.fixture
def restricted(api, client):
    access.grant(api, "@anyone", "read", "/")
    yield Restricted(api, client)
    access.revoke(api, "@anyone", "/")


@pytest.mark.parametrize("how", ["crash", "cancel"])
@pytest.mark.parametrize(
    "operation", ["push", "fork", "separate_fork", "staged_import", "undelete"]
)
def test_neither_an_interruption_nor_its_retry_exposes_a_restricted_repository(
    api, restricted, operation, how
):
    for interruption in at_every_step(api.under_test, how):
        folder = unique("team") + "/"
        request = getattr(restricted, operation)(here := f"{folder}app")
        restricted.interrupt(request, interruption)
        restricted.assert_hidden(folder)
        request()
        assert restricted.refs(here)
        restricted.assert_hidden(folder)
        if operation == "undelete":
            assert access.can_fetch(api, here, restricted.low.token)
            assert not access.push_tag(api, here, restricted.low.token)[0]


def test_undeleted_repository_keeps_its_access_restrictions_if_its_deletion_was_interrupted(
    api, restricted, team
):
    request = restricted.delete(here := f"{team}/app")
    key = restricted.repositories.get(here).repository_id
    restricted.interrupt(request, next(at_every_step(api.under_test, "crash")))
    restricted.repositories.undelete(key)
    restricted.assert_hidden(f"{team}/")
    assert not access.push_tag(api, here, restricted.low.token)[0]


def test_the_grants_of_an_interrupted_fork_pass_to_no_other_repository(api, restricted):
    for interruption in at_every_step(api.under_test, "crash"):
        restricted.interrupt(restricted.fork(here := unique("app")), interruption)
        if restricted.refs(here) is None:
            assert access.push_tag(api, here, restricted.barred.token)[0]
            assert access.can_fetch(api, here, "")


def test_delete_frees_a_path_left_by_a_crashed_deletion_but_not_one_reserved_for_a_creation(
    api, client, path
):
    server, paths = api.under_test, Paths(api, client)
    repositories = server.edge.writes.repositories
    reserved = server.do(
        repositories.reservations.reserve(f"{path}-new", Origin.of_node("creator"))
    )
    request = paths.delete(path)
    with next(at_every_step(server, "crash")):
        request()
    for each, left in (path, None), (reserved.path, reserved):
        with pytest.raises(errors.NotFound):
            client.repositories.delete(each)
        assert server.do(repositories.resolve(each)) == left
