"""Neither a hidden ref nor an object that only it reaches gets to a git client."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest
from pydantic import ValidationError
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import WorkTree, git
from support.raw_http import FETCH_TYPE, ZERO, commands, packet, packets, push, request

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.request.record import RefChange

HIDDEN = b"refs/internal/keep"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    """Hides refs/internal."""
    config = edge_config(
        tmp_path_factory.mktemp("hiding") / "data", git={"hidden_refs": ["refs/internal"]}
    )
    with running_edge(config) as server:
        yield server


@pytest.fixture
def secret(server: EdgeUnderTest, work: WorkTree, path: str) -> tuple[str, str]:
    """A commit and its blob that only a hidden ref reaches; main is pushed without them."""
    work.commit("first")
    work.git("checkout", "--quiet", "-b", "secret")
    oid = work.commit("secret", {"secret.txt": "secret\n"})
    blob = work.git("rev-parse", "HEAD:secret.txt").stdout.strip()
    push_hidden(server, work, path, oid)
    return oid, blob


def push_hidden(server: EdgeUnderTest, work: WorkTree, path: str, oid: str) -> None:
    """Pushes main with all other objects, and sets a hidden ref to `oid` as the API would."""
    name = git("pack-objects", "--all", "all", cwd=work.path, stdin=b"").stdout.strip()
    main = work.git("rev-parse", "main").stdout.strip()
    pack = (work.path / f"all-{name}.pack").read_bytes()
    push(server, path, commands(f"{ZERO} {main} refs/heads/main") + pack)

    view = server.do(server.edge.replica.reads.open(path))
    command = server.edge.base.origins.new("admin").command()
    transaction = command.transaction
    transaction.repository_id = view.repository_id
    transaction.verified_revision = view.row.counter
    transaction.prune_epoch = view.row.prune_epoch
    change = RefChange(HIDDEN, bytes.fromhex(oid), None)
    transaction.ref_updates.add(name=change.name, new_oid=change.new or b"")
    server.core.apply(1, command)


@pytest.mark.parametrize("version", ["0", "1", "2"])
def test_a_hidden_ref_is_not_listed_nor_cloned(
    server: EdgeUnderTest, secret: tuple[str, str], path: str, version: str, tmp_path: Path
) -> None:
    assert HIDDEN in server.do(server.edge.replica.reads.open(path)).refs
    protocol = ("-c", f"protocol.version={version}")
    assert "internal" not in git(*protocol, "ls-remote", server.url(path)).stdout
    target = tmp_path / "mirror"
    git(*protocol, "clone", "--quiet", "--mirror", server.url(path), str(target))
    listing = git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)", cwd=target)
    assert not set(secret) & set(listing.stdout.split())
    shown = git(*protocol, "ls-remote", server.url(path), HIDDEN.decode()).stdout
    assert shown == ""


def test_fetch_of_a_hidden_ref_or_its_objects_is_refused(
    server: EdgeUnderTest, secret: tuple[str, str], path: str, tmp_path: Path
) -> None:
    git("init", "--quiet", str(tmp_path))
    for version, oid in itertools.product(("0", "2"), secret):
        refused = git(
            "-c", f"protocol.version={version}", "fetch", server.url(path), oid,
            cwd=tmp_path, check=False,
        )  # fmt: skip
        assert refused.returncode != 0
        assert f"not our ref {oid}" in refused.stderr
    body = packet(b"command=fetch") + b"0001" + packet(b"want-ref " + HIDDEN) + b"0000"
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    answer = request(server, "POST", f"/{path}/git-upload-pack", body, headers)
    assert b"ERR unknown ref refs/internal/keep" in answer.body
    body = packet(b"command=fetch") + b"0001" + packet(b"deepen-not " + HIDDEN)
    body += packet(
        b"want "
        + server.do(server.edge.replica.reads.open(path)).refs[b"refs/heads/main"].hex().encode()
    )
    answer = request(server, "POST", f"/{path}/git-upload-pack", body + b"0000", headers)
    assert b"ERR git upload-pack: unknown deepen-not" in answer.body


@pytest.mark.parametrize("deepening", ["deepen 2147483647", "deepen 5", "deepen-since 1"])
@pytest.mark.parametrize("relative", [False, True])
def test_shallow_line_with_a_hidden_commit_does_not_reveal_its_parents(
    server: EdgeUnderTest, work: WorkTree, path: str, deepening: str, relative: bool
) -> None:
    """Who says that it is shallow there would be given its parents."""
    work.commit("first")
    work.git("checkout", "--quiet", "-b", "secret")
    parent = work.commit("secret", {"secret.txt": "secret\n"})
    oid = work.commit("known by its id alone", {"other.txt": "other\n"})
    push_hidden(server, work, path, oid)
    main = server.do(server.edge.replica.reads.open(path)).refs[b"refs/heads/main"]
    lines = [b"no-progress", b"want " + main.hex().encode(), b"shallow " + oid.encode()]
    lines += [deepening.encode(), *([b"deepen-relative"] if relative else []), b"done"]
    body = packet(b"command=fetch") + b"0001" + b"".join(map(packet, lines)) + b"0000"
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    answer = request(server, "POST", f"/{path}/git-upload-pack", body, headers)
    assert b"packfile" in answer.body
    assert b"unshallow" not in answer.body
    packfile = answer.body.partition(b"packfile\n")[2]
    pieces = [piece for piece in packets(packfile) if piece is not None]
    (work.path / "sent.pack").write_bytes(b"".join(p[1:] for p in pieces if p[:1] == b"\1"))
    work.git("index-pack", "sent.pack")
    sent = work.git("verify-pack", "-v", "sent.idx").stdout
    assert main.hex() in sent
    assert parent not in sent


def test_have_line_with_a_hidden_commit_is_not_acknowledged(
    server: EdgeUnderTest, secret: tuple[str, str], work: WorkTree, path: str
) -> None:
    """A client that names a secret as its own gets nothing that it could not fetch without it."""
    main = work.git("rev-parse", "main").stdout.strip()
    lines = (f"want {main}", f"have {secret[0]}", "done")
    body = packet(b"command=fetch") + b"0001" + b"".join(packet(x.encode()) for x in lines)
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    answer = request(server, "POST", f"/{path}/git-upload-pack", body + b"0000", headers)
    assert b"packfile" in answer.body
    assert secret[0].encode() not in answer.body


def test_a_push_to_a_hidden_ref_is_refused_in_gits_words(
    server: EdgeUnderTest, secret: tuple[str, str], work: WorkTree, path: str
) -> None:
    work.commit("more")
    for name in ("refs/internal/new", "refs/internal/keep"):
        refused = work.git("push", server.url(path), f"HEAD:{name}", check=False)
        assert "deny updating a hidden ref" in refused.stderr
    assert list(server.do(server.edge.replica.reads.open(path)).refs) == [
        b"refs/heads/main",
        HIDDEN,
    ]


def test_ref_that_only_resembles_a_hidden_prefix_stays_visible(
    server: EdgeUnderTest, secret: tuple[str, str], work: WorkTree, path: str
) -> None:
    work.git("push", "--quiet", server.url(path), "main:refs/internals/x")
    assert "refs/internals/x" in git("ls-remote", server.url(path)).stdout


@pytest.mark.parametrize("prefix", ["", "refs", "refs/", "refs/heads", "heads", "refs/x/", "a b"])
def test_invalid_hidden_ref_prefix_is_a_configuration_error(prefix: str) -> None:
    with pytest.raises(ValidationError, match="start of ref names"):
        GitSection(hidden_refs=(prefix,))


def test_branch_named_after_a_commit_id_gives_a_warning_only_if_that_commit_is_visible(
    server, secret, work, path, monkeypatch
):
    def warns(oid):
        return "another commit" in work.git("push", server.url(path), f"main:{oid}").stderr

    monkeypatch.setattr(
        server.edge.access.visible_refs, "hidden_from", lambda _: (b"refs/internal",)
    )
    work.git("switch", "main")
    first = work.head()
    work.commit("second")
    assert warns(f"refs/heads/{first}")
    assert not warns(f"refs/heads/{secret[0]}")
