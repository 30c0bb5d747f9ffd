"""`git archive --remote` gives the files that `git archive` gives in a clone."""

import io
import subprocess
import tarfile
import zipfile

import pytest
from support.git import ENVIRONMENT
from support.repositories.packing import git_bytes
from support.ssh import needs_openssh, with_key

from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.storage.errors import Unavailable

pytestmark = needs_openssh


def remote(ssh, path, *arguments, role="read"):
    return subprocess.run(
        ["git", "archive", f"--remote={ssh.url(path)}", *arguments],
        env={**ENVIRONMENT, **with_key(ssh.keys[role])}, capture_output=True, check=False,
    )  # fmt: skip


@pytest.fixture
def pushed(ssh, work, path):
    files = {"README": "hello\n", "src/a.txt": "a\n", "src/deep/b.txt": "b\n" * 100_000, "z": "z"}
    work.commit("first", files)
    work.git("tag", "v1")
    work.git("push", "-q", ssh.url(path), "main", "v1", environment=with_key(ssh.keys["write"]))
    return path


def contents(data):
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return {
            entry.name: archive.extractfile(entry).read() if entry.isfile() else None
            for entry in archive
        }


@pytest.mark.parametrize(
    "arguments",
    [
        ("main",),
        ("HEAD", "src/a.txt"),
        ("v1", "src/deep", "z"),
        ("--prefix=app-1/", "refs/tags/v1"),
        ("main:src",),
        ("--format", "tar", "main", "--prefix", "app/", "--", "./README", "src/deep/../a.txt"),
        ("main", ".", "z"),
    ],
)
def test_remote_archive_has_the_same_files_as_a_local_git_archive(ssh, work, pushed, arguments):
    ours = remote(ssh, pushed, *arguments)
    assert ours.returncode == 0, ours.stderr
    local = subprocess.run(
        ["git", "archive", *arguments], cwd=work.path, capture_output=True, check=True
    )
    assert contents(ours.stdout) == contents(local.stdout)


def test_zip_format_is_listed_and_gives_a_valid_zip(ssh, pushed):
    assert b"zip" in remote(ssh, pushed, "--list").stdout.split()
    packed = remote(ssh, pushed, "--format=zip", "main")
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        assert archive.read("src/a.txt") == b"a\n"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("nothing",), "no such ref: nothing"),
        (("main", "not/there"), "not/there"),
        (("--format=rar", "main"), "archive formats"),
        (("main", "--prefix"), "--prefix needs a value"),
        (("--add-file=a", "main"), "does not support '--add-file=a'"),
        (("--format=tar",), "needs a ref"),
        (("main", "src/../../z"), "../z"),
    ],
)
def test_invalid_archive_request_is_refused_with_the_cause(ssh, pushed, arguments, words):
    refused = remote(ssh, pushed, *arguments)
    assert refused.returncode != 0
    assert words in refused.stderr.decode()


def test_failure_after_the_first_bytes_is_reported_to_the_client(ssh, pushed, monkeypatch):
    async def break_off(*_):
        yield b"the start"
        raise Unavailable("the disk has failed")

    monkeypatch.setattr(HistoryReads, "stream", break_off)
    failed = remote(ssh, pushed, "main")
    assert failed.returncode != 0
    assert "the disk has failed" in failed.stderr.decode()


@pytest.mark.parametrize("arguments", [("v2",), ("main", "src"), ("main:src",), ("main:",)])
def test_gitattributes_apply_as_in_git_archive(ssh, work, pushed, arguments):
    files = {
        ".gitattributes": "src/a.txt export-ignore\nv export-subst\n",
        "src/.gitattributes": "deep export-ignore\nv eol=crlf\n",
        "src/v": "$Format:%h%d$\n",
    }
    work.commit("second", files)
    work.git("tag", "-am", "release", "v2")
    work.git("push", "-q", ssh.url(pushed), "main", "v2", environment=with_key(ssh.keys["write"]))
    gits = git_bytes("archive", *arguments, cwd=work.path)
    assert contents(remote(ssh, pushed, *arguments).stdout) == contents(gits)
