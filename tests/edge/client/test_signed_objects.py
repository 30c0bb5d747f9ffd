"""Annotated tags and signed bytes: git signs, the client reads, ssh-keygen verifies."""

import dataclasses
import subprocess
from datetime import UTC, datetime

import pytest
from support.edge import TOKEN
from support.git import WorkTree, git
from support.grpc_api import Api

import quorepo
from quorepo import errors
from quorepo.types import Signature, SignedBytes

# Its lines look like the parts that are cut out of a signed object.
MESSAGE = "Release\n\ngpgsig no header\n goes on\n-----BEGIN PGP SIGNATURE-----\nquoted\n"
DATE = "2020-02-03T04:05:06-03:30"


@dataclasses.dataclass
class Signer:
    """A work tree with a key, and its repository on the node."""

    work: WorkTree
    path: str
    url: str

    def out(self, *arguments: str) -> str:
        return self.work.git(*arguments).stdout

    def store(self, kind: str, content: str) -> str:
        """Pushes an object that was written by hand."""
        command = ("hash-object", "-w", "--literally", "--stdin", "-t", kind)
        oid = git(*command, cwd=self.work.path, stdin=content.encode()).stdout.strip()
        self.work.git("push", "--quiet", self.url, f"{oid}:refs/tags/made-{oid}")
        return oid

    def verifies(self, signed: SignedBytes) -> bool:
        folder = self.work.path.parent
        (folder / "sig").write_bytes(signed.signature)
        command = ["ssh-keygen", "-Yverify", "-ngit", "-fallowed", "-Iada", "-ssig"]
        done = subprocess.run(command, cwd=folder, input=signed.payload, capture_output=True)
        return done.returncode == 0


@pytest.fixture(scope="module", params=["sha1", "sha256"])
def signer(
    request: pytest.FixtureRequest, api: Api, tmp_path_factory: pytest.TempPathFactory
) -> Signer:
    folder = tmp_path_factory.mktemp("signer")
    subprocess.run(["ssh-keygen", "-q", "-ted25519", "-N", "", "-f", folder / "key"], check=True)
    (folder / "allowed").write_text(f"ada {(folder / 'key.pub').read_text()}")
    work = WorkTree(folder / "work", object_format=request.param)
    work.git("config", "gpg.format", "ssh")
    work.git("config", "gpg.ssh.allowedSignersFile", str(folder / "allowed"))
    work.git("config", "user.signingKey", str(folder / "key"))
    work.commit("unsigned")
    work.git("commit", "-S", "--allow-empty", "-m", MESSAGE)
    work.git("tag", "-s", "-m", MESSAGE, "v1", environment={"GIT_COMMITTER_DATE": DATE})
    work.git("tag", "-m", "outer", "outer", "v1")
    work.git("tag", "-m", "of a blob", "blob", "main:file.txt")
    work.git("tag", "light")
    path = f"signed/{request.param}"
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        client.repositories.create(path, object_format=request.param, default_branch="main")
    work.git("push", "--quiet", "--tags", api.under_test.url(path), "main")
    return Signer(work, path, api.under_test.url(path))


def test_signed_bytes_of_a_commit_pass_signature_verification(
    client: quorepo.Client, signer: Signer
) -> None:
    signed = client.commits.signed_bytes(signer.path)
    assert signed.oid == signer.work.head()
    assert signer.verifies(signed)
    assert not signer.verifies(dataclasses.replace(signed, payload=signed.payload + b"\n"))
    assert client.commits.signed_bytes(signer.path, "v1") == signed
    assert client.commits.get(signer.path).pgp_signature + b"\n" == signed.signature


async def test_a_tag_is_read_and_verified(endpoint: str, signer: Signer) -> None:
    async with quorepo.aio.Client(endpoint, token=TOKEN) as client:
        tag = await client.tags.get(signer.path, "v1")
        signed = await client.tags.signed_bytes(signer.path, tag.oid)
    assert signer.verifies(signed)
    assert [tag.oid, tag.target_oid] == signer.out("rev-parse", "v1", "main").split()
    assert (tag.name, tag.target_type, tag.message) == (b"v1", "commit", MESSAGE.encode())
    assert tag.signature == signed.signature
    assert (tag.tagger.name, tag.tagger.email) == (b"C O Mitter", b"committer@example.com")
    assert tag.tagger.time.isoformat() == DATE


@pytest.mark.parametrize(("kind", "name"), [("commit", "main"), ("tag", "v1")])
@pytest.mark.parametrize("is_signature", [True, False])
def test_added_header_invalidates_the_signature_exactly_when_git_says_so(
    client: quorepo.Client, signer: Signer, kind: str, name: str, is_signature: bool
) -> None:
    of_other_format = "gpgsig" if signer.path.endswith("256") else "gpgsig-sha256"
    header = f"\n{of_other_format if is_signature else 'note'} one\n \n two\n\n"
    oid = signer.store(kind, signer.out("cat-file", kind, name).replace("\n\n", header, 1))
    signed = getattr(client, f"{kind}s").signed_bytes(signer.path, oid)
    by_git = signer.work.git(f"verify-{kind}", oid, check=False).returncode == 0
    assert signer.verifies(signed) == by_git == is_signature


@pytest.mark.parametrize(("kind", "name"), [("commit", "main~1"), ("tag", "outer")])
def test_signed_bytes_of_an_unsigned_object_are_its_whole_content(
    client: quorepo.Client, signer: Signer, kind: str, name: str
) -> None:
    signed = getattr(client, f"{kind}s").signed_bytes(signer.path, name)
    assert (signed.payload.decode(), signed.signature) == (signer.out("cat-file", kind, name), b"")


def test_nested_and_blob_tags_are_read_and_lightweight_tags_are_refused(
    client: quorepo.Client, signer: Signer
) -> None:
    tags, path = client.tags, signer.path
    outer = tags.get(path, "refs/tags/outer")
    assert (outer.target_type, outer.target_oid) == ("tag", tags.get(path, "v1").oid)
    assert tags.get(path, "blob").target_type == "blob"
    for read in (tags.get, tags.signed_bytes):
        with pytest.raises(errors.InvalidArgument, match="is a commit, not an annotated tag"):
            read(path, "light")
        with pytest.raises(errors.NotFound):
            read(path, "v2")


def test_tags_with_no_tagger_no_message_or_a_huge_message_can_be_read(
    client: quorepo.Client, signer: Signer
) -> None:
    tags, path = client.tags, signer.path
    start = f"object {signer.work.head()}\ntype commit\ntag odd\n"
    assert tags.get(path, signer.store("tag", f"{start}\ntagger in the text\n")).tagger is None
    start += "tagger A <a@b> 5 +9900\n"
    bare = tags.get(path, signer.store("tag", start))
    assert (bare.message, bare.tagger) == (
        b"",
        Signature(b"A", b"a@b", datetime.fromtimestamp(5, UTC)),
    )
    large = tags.get(path, signer.store("tag", f"{start}\n{'x' * 5_000_000}"))
    assert (len(large.message), large.message_size) == (1024 * 1024, 5_000_000)
    with pytest.raises(errors.LimitExceeded, match=r"api\.unary_bytes_max"):
        tags.signed_bytes(path, large.oid)
