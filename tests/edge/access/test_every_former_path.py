"""A former path through each interface, and in each call of the API.

A reader of the repository is served as before the rename, or is refused and told the new path.
Everybody else gets the answer of a free path.
"""

import asyncio
import dataclasses
import json
import subprocess
from pathlib import Path

import pytest
from support import cli, raw_http
from support.access import add_user, git_request, grant, listed, rename
from support.api.api_calls import METHODS
from support.api.api_methods import request_at
from support.api.api_writes import call_any
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Api, Refused, push_history, serving_api
from support.lfs_http import Lfs, named
from support.pages import Browser
from support.ssh import make_key, needs_openssh, ssh_command, with_key

import quorepo
import quorepo.aio
from quorepo import errors
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.v1 import ref_pb2

OLD, NEW, FREE = "before/team/app", "after/renamed", "before/team/nil"
FILE = b"an LFS file"


@dataclasses.dataclass
class User:
    """A caller. Its methods return what an interface answers, be it a result or a refusal."""

    api: Api
    work: WorkTree
    token: str
    key: Path

    @property
    def endpoint(self):
        return str(self.api.under_test.edge.config.listen.grpc)

    @property
    def ssh_url(self):
        return f"ssh://git@{self.api.under_test.edge.config.listen.ssh}"

    @property
    def lfs(self):
        return lambda path: Lfs(self.api.under_test.address, path, self.token)

    def git(self, command, path, *rest, over_ssh=False):
        url = f"{self.ssh_url}/{path}" if over_ssh else self.api.under_test.url(path, self.token)
        done = self.work.git(command, url, *rest, environment=with_key(self.key), check=False)
        return done.returncode, done.stderr if done.returncode else done.stdout

    def ssh(self, command, *packets):
        argv = [*ssh_command(self.key), self.ssh_url, command]
        sent = b"".join(encode(f"{packet}\n".encode()) for packet in packets) + FLUSH
        done = subprocess.run(argv, input=sent, capture_output=True, timeout=240, check=False)
        return done.returncode, done.stdout, done.stderr if done.returncode else b""

    def get(self, target):
        answer = git_request(self.api, self.token, target)
        return answer.status, answer.headers.get("Content-Disposition"), answer.body

    def lfs_download(self, path):
        answer = self.lfs(path).batch("download", FILE)
        return self.lfs(path).download(FILE) if answer.status == 200 else answer.body

    def page(self, target):
        shown = Browser(self.api.under_test.address).sign_in(self.token).get(target)
        return shown.status, shown.headers["Location"] or shown.words()

    def connect(self, path):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.token}"}
        target, body = "/quorepo.v1.RepositoryService/GetRepository", json.dumps({"path": path})
        answer = raw_http.request(self.api.under_test, "POST", target, body.encode(), headers)
        return answer.status, json.loads(answer.body)["message"]

    def command(self, *words):
        run = cli.runner(self.key.parent, self.endpoint)
        result = run(*words, QUOREPO_TOKEN=self.token)
        assert result.exit_code == 1, result.stderr
        return result.stderr

    def client(self, call):
        with (
            quorepo.Client(self.endpoint, token=self.token) as client,
            pytest.raises(errors.ApiError) as caught,
        ):
            call(client)
        return str(caught.value), caught.value.metadata.get("renamed_to")

    def async_client(self, call):
        async def run():
            async with quorepo.aio.Client(self.endpoint, token=self.token) as client:
                await call(client)

        with pytest.raises(errors.ApiError) as caught:
            asyncio.run(run())
        return str(caught.value), caught.value.metadata.get("renamed_to")


SERVED = {
    "fetch": lambda user, path: user.git("ls-remote", path),
    "fetch over SSH": lambda user, path: user.git("ls-remote", path, over_ssh=True),
    "archive over SSH": lambda user, path: user.ssh(f"git-upload-archive {path}", "argument v1"),
    "LFS download": User.lfs_download,
    "LFS download over SSH": lambda user, path: user.ssh(
        f"git-lfs-transfer {path} download", f"get-object {named(FILE)['oid']}"
    ),
    "go get": lambda user, path: user.get(f"/{path}/package?go-get=1"),
    "raw file": lambda user, path: user.get(f"/{path}.git/raw/main/README"),
    "raw file without .git": lambda user, path: user.get(f"/{path}/raw/main/README"),
    "archive": lambda user, path: user.get(f"/{path}.git/archive/v1.tar.gz"),
    "archive without .git": lambda user, path: user.get(f"/{path}/archive/v1.zip"),
    "patch": lambda user, path: user.get(f"/{path}.git/commit/main.patch"),
    "diff without .git": lambda user, path: user.get(f"/{path}/compare/main~1...main.diff"),
    "compared head": lambda user, path: user.get(f"/source.git/compare/main~1...{path}:main.diff"),
}
TOLD = {
    "page": lambda user, path: user.page(f"/{path}.git/commits/main"),
    "push": lambda user, path: user.git("push", path, "main:new"),
    "push over SSH": lambda user, path: user.git("push", path, "main:new", over_ssh=True),
    "LFS upload": lambda user, path: user.lfs(path).batch("upload", b"more").body,
    "LFS upload over SSH": lambda user, path: user.ssh(f"git-lfs-authenticate {path} upload"),
    "LFS lock": lambda user, path: user.lfs(path).lock("a.bin").body,
    "Connect": User.connect,
    "repo info": lambda user, path: user.command("repo", "info", path),
    "access token": lambda user, path: user.command("access", "token", path),
    "repo create": lambda user, path: user.command("repo", "create", path, "--exist-ok"),
    "repo fork": lambda user, path: user.command("repo", "fork", "source", path, "--exist-ok"),
    "mirror add": lambda user, path: user.command(
        "mirror", "add", path, f"http://{user.api.under_test.address}/source", "--pull"
    ),
    "client's read": lambda user, path: user.client(lambda it: it.repositories.get(path)),
    "client's creation": lambda user, path: user.client(
        lambda it: it.repositories.create(path, keep_former_path=True)
    ),
    "async client's fork": lambda user, path: user.async_client(
        lambda it: it.repositories.fork("source", path, keep_former_path=True)
    ),
}


def interfaces(table):
    return [pytest.param(name, marks=[needs_openssh] * ("SSH" in name)) for name in table]


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    with serving_api(
        folder / "data",
        api={"over_http": True},
        imports={"allow_http": True, "allow_private": True},
        ssh={"host_key_files": [folder / "host"]},
    ) as api:
        yield api


@pytest.fixture(scope="module")
def users(api, tmp_path_factory):
    """The callers, before the rename."""
    folder = tmp_path_factory.mktemp("users")
    work = WorkTree(folder / "work")
    push_history(api, work, OLD)
    work.git("push", api.under_test.url("source"), "main")
    Lfs(api.under_test.address, OLD).upload(FILE)

    def user(role, path):
        made = add_user(api, role, path)
        grant(api, made.user, "read", "source")
        user = User(api, work, made.token, folder / made.user)
        with quorepo.Client(user.endpoint, token=TOKEN) as client:
            client.users.add_key(made.user, make_key(user.key))
        return user

    return {
        "admin": user("admin", "/"),
        "reader of all": user("read", "/"),
        "writer of all": user("write", "/"),
        "its writer": user("write", OLD),
        "old folder's admin": user("admin", "before/"),
        "old folder's writer": user("write", "before/"),
        "old folder's reader": user("read", "before/"),
        "stranger": user("read", "elsewhere/"),
    }


@pytest.fixture(scope="module")
def before(api, users):
    """Renames the repository, and returns what each interface served until then."""
    names = [name for name in SERVED if "SSH" not in name or not needs_openssh.args[0]]
    served = {name: SERVED[name](users["admin"], OLD) for name in names}
    for name in names:
        assert served[name] != as_free(SERVED[name](users["admin"], FREE)), name

    rename(api, OLD, NEW)
    return served


@pytest.fixture(autouse=True)
def _leaves_the_former_path_alone(api, before):
    yield
    assert listed(api, TOKEN, path_prefix="before/") == []


def as_free(answer):
    """Writes an answer of the free path as if it were about the former one."""
    if isinstance(answer, tuple):
        return tuple(map(as_free, answer))
    if isinstance(answer, bytes):
        return answer.replace(FREE.encode(), OLD.encode())
    return answer.replace(FREE, OLD) if isinstance(answer, str) else answer


def assert_hidden(users, ask):
    """Whoever may create there is refused, unlike at a free path, but learns no more than that."""
    for who in ("old folder's reader", "stranger"):
        assert ask(users[who], OLD) == as_free(ask(users[who], FREE)), who
    assert "renamed" not in repr(ask(users["old folder's admin"], OLD))


READERS = ("admin", "reader of all", "its writer")


@pytest.mark.parametrize("name", interfaces(SERVED))
def test_former_path_serves_readers_as_before_and_is_hidden_from_other_users(users, before, name):
    for who in READERS:
        assert SERVED[name](users[who], OLD) == before[name], who
    assert_hidden(users, SERVED[name])


@pytest.mark.parametrize("name", interfaces(TOLD))
def test_only_readers_are_told_the_new_path(users, name):
    for who in READERS:
        assert NEW in repr(TOLD[name](users[who], OLD)), who
    assert_hidden(users, TOLD[name])


# ---- each call of the API

CREATIONS = {  # with the field of the path that they take
    "CreateRepository": "path",
    "CreateRepositoryFromBundle": "path",
    "ImportRepository": "path",
    "ForkRepository": "new_path",
}
# The readers who are not told, by call.
UNTOLD = {
    # These answer for a path without a repository too.
    "CheckRepositoryExists": READERS,
    "GetPathUsage": READERS,
    "CheckAccess": ("admin",),
    "ListAuditRecords": ("admin",),
    # These need an admin of `/`, whatever the path is.
    "PurgeRepository": ("reader of all", "its writer"),
    "EvictRepository": ("reader of all", "its writer"),
    # It reads the push's commands before it looks for the repository.
    "ReceivePack": ("admin",),
}
TAKE_A_PATH = {
    name: method
    for name, method in METHODS.items()
    if method.name != "ImportRepository" and OLD in str(request_at(method, OLD))
}


def refusal(api, method, request, token):
    """Returns the code, text and metadata of a call's error; None if it succeeds."""
    try:
        data = b"".join(call_any(api, method, request, token))
        if method.name == "BatchUpdateRefs":
            raise Refused.of_status(ref_pb2.BatchUpdateRefsResponse.FromString(data).items[0].error)
    except Refused as refused:
        return refused.code, refused.text, refused.info.metadata.get("renamed_to")
    return None


@pytest.mark.parametrize("method", TAKE_A_PATH.values(), ids=TAKE_A_PATH)
def test_a_call_names_the_new_path_to_readers_only(api, users, method):
    def ask(user, path):
        return refusal(api, method, request_at(method, path, api.under_test.address), user.token)

    for who in set(READERS).difference(UNTOLD.get(method.name, ())):
        assert ask(users[who], OLD)[::2] == ("NOT_FOUND", NEW), who
    assert_hidden(users, ask)


@pytest.mark.parametrize("name", CREATIONS)
def test_a_refused_creation_names_the_new_path_to_readers_only(api, users, name):
    [method] = [each for each in METHODS.values() if each.name == name]

    def ask(who, path):
        request = request_at(method, "source", api.under_test.address)
        setattr(request, CREATIONS[name], path)
        return refusal(api, method, request, users[who].token)

    for who in ("reader of all", "its writer", "writer of all"):
        assert ask(who, OLD)[::2] == ("PERMISSION_DENIED", NEW), who
    assert ask("stranger", OLD) == as_free(ask("stranger", FREE))
    assert "renamed" not in repr(ask("old folder's writer", OLD))
