"""Whether a caller may read an object by its id has one answer, on every interface."""

import asyncio
import subprocess
import time
from types import SimpleNamespace

import pytest
from support.access import add_user, grant, mint
from support.edge import TOKEN
from support.git import WorkTree, git
from support.grpc_api import serving_api
from support.issuers import Platform
from support.lfs_http import Lfs
from support.lfs_pointers import pointer
from support.pages import Browser
from support.raw_http import FETCH_TYPE, ZERO, commands, packet, push, request
from support.ssh import make_key, needs_openssh, ssh_command
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request import reply
from quorepo.types import RefUpdate

# What became of a commit, and so of its tree, its file and its LFS file.
PRESENT = {"below main", "below a branch"}
PAST = {"deleted tip", "below a deleted tip", "below a forced tip"}
OTHER = {"hidden", "never named"}
STORED = PRESENT | PAST | OTHER
FATES = sorted(STORED | {"missing"})

# By caller: its repository, what it gets everywhere, and what only the API adds.
CALLERS = {
    "admin": ("team/app", PRESENT | PAST, OTHER),
    "writer": ("team/app", PRESENT | PAST, OTHER),
    "earlier reader": ("team/app", PRESENT | PAST, set()),
    "earlier job": ("team/app", PRESENT | PAST, set()),
    "later reader": ("team/app", PRESENT, set()),
    "later job": ("team/app", PRESENT, set()),
    "later job with a commit": ("team/app", PRESENT | {"below a deleted tip"}, set()),
    "issuer's job with a commit": ("team/app", PRESENT | {"below a forced tip"}, set()),
    "user of @anyone": ("team/app", PRESENT, set()),
    "anonymous": ("team/app", PRESENT, set()),
    "writer of a fork": ("forks/app", PRESENT, {"hidden"}),
    "reader of a closed past": ("closed/app", PRESENT, set()),
    "reader of an open past": ("opened/app", PRESENT | PAST, OTHER),
}
WRITERS = {"admin", "writer", "writer of a fork"}


def make_commits(work):
    """Returns the ids of each fate's commit, tree and file, and leaves a branch for each."""
    objects = {"missing": {"commit": "1" * 40, "tree": "2" * 40, "blob": "3" * 40}}
    root = work.commit("root")
    for fate in sorted(STORED):
        work.git("switch", "-q", "-c", fate.replace(" ", "-"), root)
        work.commit(fate, {"file.txt": fate, "large": pointer(fate.encode())})
        ids = work.git("rev-parse", "HEAD", "HEAD:", "HEAD:file.txt").stdout.split()
        objects[fate] = dict(zip(("commit", "tree", "blob"), ids, strict=True))
        if fate.startswith("below"):
            work.commit("above", {"file.txt": "above", "large": ""})
    return root, objects


def fill(api, client, work, path, root, objects):
    """Creates a repository in which each commit has met its fate."""
    server = api.under_test
    name = git("pack-objects", "--all", "../all", cwd=work.path, stdin=b"").stdout.strip()
    pack = (work.path.parent / f"all-{name}.pack").read_bytes()
    push(server, path, commands(f"{ZERO} {root} refs/heads/main") + pack)
    for fate in STORED:
        Lfs(server.address, path).upload(fate.encode())

    client.refs.update(path, [RefUpdate("refs/internal/x", objects["hidden"]["commit"], None)])
    branches = [fate.replace(" ", "-") for fate in PAST | {"below a branch"}]
    work.git("push", "-q", server.url(path), "below-main:main", *branches)
    removals = (":deleted-tip", ":below-a-deleted-tip", f"+{root}:below-a-forced-tip")
    work.git("push", "-q", server.url(path), *removals)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    settings = {
        "ssh": {"host_key_files": [folder / "host"]},
        "git": {"hidden_refs": ["refs/internal"]},
    }
    with (
        serving_api(folder / "data", **settings) as api,
        quorepo.Client(str(api.under_test.edge.config.listen.grpc), token=TOKEN) as client,
        pytest.MonkeyPatch.context() as patch,
    ):
        users = {"writer": add_user(api, "write"), "earlier reader": add_user(api, "read")}
        users["reader of a closed past"] = add_user(api, "read")
        tokens = {"admin": TOKEN, "anonymous": "", "earlier job": mint(api, "team/")}

        work = WorkTree(folder / "work")
        root, objects = make_commits(work)
        for path in ("team/app", "closed/app", "opened/app"):
            fill(api, client, work, path, root, objects)
        filled_s = time.time()
        client.repositories.fork("team/app", "forks/app")
        client.rules.set("closed/", "*", close_past=True)
        client.repositories.update("opened/app", past_open=True)
        grant(api, "@anyone", "read", "team/app")

        users |= {
            name: add_user(api, "read") for name in ("later reader", "reader of an open past")
        }
        users |= {
            "user of @anyone": add_user(api),
            "writer of a fork": add_user(api, "write", "forks/"),
        }
        tokens |= {name: user.token for name, user in users.items()}
        # A token's `iat` is rounded down to a second, and so could precede the deletions.
        eventually(lambda: int(time.time()) > filled_s)
        tokens["later job"] = mint(api, "team/")
        tip = work.git("rev-parse", "below-a-deleted-tip").stdout.strip()
        tokens["later job with a commit"] = client.access.mint_token("team/app", commit=tip).token
        claims = {"commit": objects["below a forced tip"]["commit"], "iat": 660, "exp": 3600}
        tokens["issuer's job with a commit"] = Platform(api, "team").token(**claims)
        keys = {name: folder / f"key{number}" for number, name in enumerate(users)}
        for name, key in keys.items():
            client.users.add_key(users[name].user, make_key(key))

        now_ms = Directory.now_ms  # the grace for running fetches is over
        patch.setattr(Directory, "now_ms", lambda directory: now_ms(directory) + 11 * 60_000)
        yield SimpleNamespace(server=api.under_test, tokens=tokens, keys=keys, objects=objects)


def served(site, read, kind):
    """Returns the fates whose object of this kind `read` gets."""
    return {fate for fate in FATES if read(site.objects[fate][kind])}


def fetch_request(version, oid):
    if version == 0:
        return packet(f"want {oid}\n".encode()) + b"0000" + packet(b"done\n")
    return v2_request("fetch", f"want {oid}", "done")


def v2_request(command, *lines):
    arguments = b"".join(packet(f"{line}\n".encode()) for line in lines)
    return packet(f"command={command}\n".encode()) + b"0001" + arguments + b"0000"


def post(site, path, token, version, body):
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": f"version={version}"}
    headers |= {"Authorization": f"Bearer {token}"} if token else {}
    url = f"/{path}.git/git-upload-pack"
    return request(site.server, "POST", url, body, headers, authorized=False)


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("version", [0, 2])
def test_http_fetch_serves_exactly_the_objects_that_the_caller_may_read(site, caller, version):
    path, expected, _ = CALLERS[caller]
    token, refusals = site.tokens[caller], set()

    def fetches(oid):
        body = fetch_request(version, oid)
        post(site, path, TOKEN, version, body)  # whatever is cached of this must not be passed on
        answer = post(site, path, token, version, body)
        if b"PACK" not in answer.body:
            refusals.add((answer.status, answer.body.replace(oid.encode(), b"ID")))
        return b"PACK" in answer.body

    for kind in ("commit", "tree", "blob"):
        assert served(site, fetches, kind) == expected, kind
    [(status, text)] = refusals  # the same for a missing object as for a withheld one
    assert (status, b"--commit" in text) == ((200, True) if token else (401, False))


@pytest.mark.parametrize("caller", CALLERS)
def test_object_info_describes_exactly_the_objects_that_the_caller_may_read(site, caller):
    path, expected, _ = CALLERS[caller]
    oids = (f"oid {oid}" for objects in site.objects.values() for oid in objects.values())
    answer = post(site, path, site.tokens[caller], 2, v2_request("object-info", "type", *oids))

    for kind in ("commit", "tree", "blob"):
        assert (
            served(site, lambda oid, kind=kind: f"{oid} {kind}".encode() in answer.body, kind)
            == expected
        )


@pytest.mark.parametrize("caller", ["later reader", "writer of a fork"])
@pytest.mark.parametrize("version", [0, 2])
def test_fetch_acknowledges_no_tree_or_file_whose_content_could_be_guessed(site, caller, version):
    def is_acknowledged(oid):
        if version == 0:
            want = packet(f"want {site.objects['below a branch']['commit']}\n".encode())
            body = want + b"0000" + packet(f"have {oid}\n".encode()) + packet(b"done\n")
        else:
            body = v2_request("fetch", "wait-for-done", f"have {oid}")
        answer = post(site, CALLERS[caller][0], site.tokens[caller], version, body)
        return f"ACK {oid}".encode() in answer.body

    assert served(site, is_acknowledged, "commit") >= PRESENT
    assert served(site, is_acknowledged, "tree") == served(site, is_acknowledged, "blob") == set()


def test_a_refusal_of_two_wants_does_not_tell_which_one_exists(site):
    withheld = site.objects["deleted tip"]["commit"]
    for missing in ("0" * 39 + "1", "f" * 40):
        body = v2_request("fetch", f"want {withheld}", f"want {missing}", "done")
        answer = post(site, "team/app", site.tokens["later reader"], 2, body)
        assert f"not our ref {min(withheld, missing)}".encode() in answer.body


def test_anonymous_fetch_gets_an_in_band_refusal_once_progress_was_sent(site, monkeypatch):
    async def refresh(_sources, _path, need, notify=None, *_names):
        if need == "missing":  # as a mirror asks its source
            notify("asking the source\n")
            for _ in range(100):
                await asyncio.sleep(0)

    monkeypatch.setattr(reply, "_PROGRESS_DELAY_S", 0)
    monkeypatch.setattr(type(site.server.edge.replica.reads.sources), "refresh", refresh)
    body = v2_request("fetch", "sideband-all", f"want {'1' * 40}", "done")

    answer = post(site, "team/app", "", 2, body)

    assert b"asking the source" in answer.bands()[2]
    assert b"not our ref" in answer.bands()[3]


@needs_openssh
@pytest.mark.parametrize("caller", ["writer", "earlier reader", "later reader", "writer of a fork"])
@pytest.mark.parametrize(("version", "kind"), [(0, "commit"), (2, "blob")])
def test_ssh_fetch_serves_exactly_the_objects_that_the_caller_may_read(site, caller, version, kind):
    path, expected, _ = CALLERS[caller]
    host, port = site.server.edge.config.listen.ssh.split(":")
    ssh = ssh_command(site.keys[caller], f"SetEnv=GIT_PROTOCOL=version={version}")
    command = [*ssh, "-p", port, f"git@{host}", f"git-upload-pack '{path}'"]

    def fetches(oid):
        sent = fetch_request(version, oid)
        answer = subprocess.run(command, input=sent, capture_output=True, check=False).stdout
        assert b"PACK" in answer or b"not our ref" in answer
        return b"PACK" in answer

    assert served(site, fetches, kind) == expected


@pytest.mark.parametrize("caller", [name for name in CALLERS if name != "anonymous"])
def test_api_serves_exactly_the_objects_that_the_caller_may_read(site, caller):
    path, expected, others = CALLERS[caller]
    endpoint = str(site.server.edge.config.listen.grpc)

    def succeeds(read):
        def call(oid):
            try:
                return bool(read(path, oid))
            except errors.NotFound:
                return False

        return call

    with quorepo.Client(endpoint, token=site.tokens[caller]) as client:
        reads = {
            "commit": client.commits.get,
            "tree": lambda path, oid: list(client.commits.tree(path, oid)),
            "blob": client.blobs.get,
        }
        for kind, read in reads.items():
            assert served(site, succeeds(read), kind) == expected | others, kind


@pytest.mark.parametrize("caller", CALLERS)
def test_lfs_file_is_served_only_if_the_caller_may_read_its_pointer(site, caller):
    path, expected, others = CALLERS[caller]
    lfs = Lfs(site.server.address, path, site.tokens[caller])

    codes = lfs.codes("download", *(fate.encode() for fate in FATES))

    linked = {fate for fate, code in zip(FATES, codes, strict=True) if code == "link"}
    assert linked == expected | others


@pytest.mark.parametrize("caller", CALLERS)
def test_web_pages_serve_exactly_the_commits_that_the_caller_may_read(site, caller):
    path, expected, others = CALLERS[caller]
    browser = Browser(site.server.address)
    if token := site.tokens[caller]:
        browser.sign_in(token)

    def shows(oid):
        return browser.get(f"/{path}.git/raw/{oid}/file.txt").status == 200

    assert served(site, shows, "commit") == (expected | others if caller in WRITERS else expected)
