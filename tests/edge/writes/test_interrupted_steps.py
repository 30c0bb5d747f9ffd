"""An operation with steps in both groups blocks no path, wherever it is interrupted."""

import contextlib
import hashlib
import http.client
import itertools
import threading

import pytest
from support.access import unique
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.interruptions import at_every_step
from support.levels import raise_level
from support.raw_http import blob_entry, blob_id, commands, pack, push
from support.waiting import PATIENCE_S

from quorepo import errors
from quorepo.rpc.edge.request.origin import Origin
from quorepo.v1 import import_pb2
from quorepo.v1 import repository_pb2 as pb

BLOB = b"content\n"
PACK = pack(blob_entry(BLOB))


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    narrow = {"refs_per_transaction_max": 1}
    with serving_api(tmp_path_factory.mktemp("node") / "data", limits=narrow) as api:
        raise_level(api.under_test)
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

    def refs(self, path):
        view = self.api.under_test.do(self.api.under_test.edge.reads.find(path))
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
        server.do(server.edge.repositories.reservations.reserve(path, Origin.new("gone")))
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
def test_the_next_request_gets_the_path(api, client, path, operation, how, following):
    paths, numbers = Paths(api, client), itertools.count()
    for interruption in at_every_step(api.under_test, how):
        request = getattr(paths, operation)(here := f"{path}-{next(numbers)}")
        paths.ended = interruption.cancelled
        with interruption, contextlib.suppress(http.client.HTTPException, OSError):
            request()
        paths.ended = threading.Event()
        if paths.refs(here) is not None:  # the step that makes it exist was applied
            assert paths.refs(here) == {"push": 1, "staged_import": 2}.get(operation, 0)
            continue
        getattr(paths, following)(here)()
        assert paths.refs(here) == (following == "push")


def test_only_the_path_of_a_deleted_repository_is_released(api, client, path):
    server, paths = api.under_test, Paths(api, client)
    repositories = server.edge.repositories
    reserved = server.do(repositories.reservations.reserve(f"{path}-new", Origin.new("creator")))
    request = paths.delete(path)
    with next(at_every_step(server, "crash")):
        request()
    for each, left in (path, None), (reserved.path, reserved):
        with pytest.raises(errors.NotFound):
            client.repositories.delete(each)
        assert server.do(repositories.resolve(each)) == left
