"""No date of a commit or a tag causes an internal error."""

import io
import json
import tarfile
import zipfile
from datetime import UTC, datetime, timedelta, timezone

import pytest
from support.cli import runner
from support.git import WorkTree, clone, git
from support.grpc_api import serving_api

from quorepo import errors
from quorepo.types import FileAction, Signature

ADA = Signature("Ada", "ada@example.org")
EAST, WEST = timezone(timedelta(hours=14)), timezone(timedelta(hours=-12))
FIRST, LAST = "1970-01-01T00:00:00Z", "9999-12-31T23:59:59Z"
# What follows the email, and the time that is shown for it.
DATES = {
    " 0 -0100": FIRST,
    " 4354819200 +0000": "2108-01-01T00:00:00Z",
    " 253402300799 +1400": LAST,
    " 999999999999999999 +9999": LAST,
    " 9223372036854775807 -9999": LAST,
    f" {'9' * 5000} +0000": FIRST,
    " -1 +0000": "1969-12-31T23:59:59Z",
    " -99999999999999 -0100": "0001-01-01T00:00:00Z",
    " 60 +051800": "1970-01-01T00:01:00Z",
    " 60 +99999999999999": "1970-01-01T00:01:00Z",
    " 60 CET": "1970-01-01T00:01:00Z",
    " 60": "1970-01-01T00:01:00Z",
    "60 +0000": "1970-01-01T00:01:00Z",
    " yesterday": FIRST,
    "": FIRST,
}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    fsck = {"*": {"badDate": "ignore", "badDateOverflow": "ignore"}}
    with serving_api(tmp_path_factory.mktemp("node") / "data", git={"fsck": fsck}) as api:
        yield api


def test_every_pushed_date_can_be_read(api, client, endpoint, path, tmp_path):
    work = WorkTree(tmp_path / "work")

    def store(kind, text):
        (tmp_path / "object").write_text(text)
        return work.git("hash-object", "-w", "--literally", "-t", kind, "../object").stdout.strip()

    base = tip = work.commit("base", {"a.txt": ""})
    commits = []
    for number, date in enumerate(DATES):
        (work.path / "a.txt").write_text("line\n" * number + "line\n")
        work.git("add", "a.txt")
        tree, who = work.git("write-tree").stdout.strip(), f"Ada <ada@example.org>{date}"
        tip = store("commit", f"tree {tree}\nparent {tip}\nauthor {who}\ncommitter {who}\n\nm\n")
        tag = store("tag", f"object {tip}\ntype commit\ntag v{number}\ntagger {who}\n\nm\n")
        work.git("update-ref", f"refs/tags/v{number}", tag)
        commits.append(tip)
    work.git("push", "--tags", api.under_test.url(path), f"{tip}:refs/heads/main")

    run = runner(tmp_path, endpoint)
    listed = json.loads(run("log", path, "-o", "json").stdout)
    shown = {commit["oid"]: commit["committer"]["time"] for commit in listed}
    assert [shown[oid] for oid in commits] == list(DATES.values())
    assert {commit["author"]["email"] for commit in listed[:-1]} == {"ada@example.org"}
    assert LAST in run("log", path).stdout
    assert len(list(client.commits.blame(path, "a.txt"))) == len(DATES)
    assert len(list(client.refs.list(path, "refs/tags/"))) == len(DATES)
    for number, oid in enumerate(commits):
        assert client.tags.get(path, f"v{number}").tagger.name == b"Ada"
        with zipfile.ZipFile(
            io.BytesIO(b"".join(client.repositories.archive(path, oid, kind="zip")))
        ) as z:
            assert 1980 <= z.getinfo("a.txt").date_time[0] <= 2107
        with tarfile.open(
            fileobj=io.BytesIO(b"".join(client.repositories.archive(path, oid)))
        ) as tar:
            assert tar.getnames() == ["a.txt"]
    client.operations.create_branch(path, "other", base)
    files = [FileAction("write", "b.txt", b"b\n")]
    client.operations.commit_files(path, "other", files, message="b\n", author=ADA)
    client.operations.rebase(path, "main", "other", committer=ADA)
    client.operations.merge(path, "other", tip, author=ADA)


def test_commit_date_is_stored_or_refused_with_the_reason(api, client, path, tmp_path):
    def commit(time):
        author = Signature("Ada", "ada@example.org", time)
        files = [FileAction("write", "a.txt", str(time).encode())]
        return client.operations.commit_files(path, "main", files, message="m\n", author=author)

    client.repositories.create(path)
    for time in (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, tzinfo=EAST)):
        assert client.commits.get(path, commit(time).commit_oid).author.time == time
    earliest, latest = datetime.min.replace(tzinfo=EAST), datetime.max.replace(tzinfo=WEST)
    for time in (earliest, latest, datetime(1969, 12, 31, 23, tzinfo=WEST)):
        with pytest.raises(errors.InvalidArgument, match="years 1970 to 9999"):
            commit(time)
    with pytest.raises(errors.InvalidArgument, match="utc_offset_minutes"):
        commit(datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=23))))
    assert len(list(client.commits.list(path, since=earliest, until=latest))) == 2
    git("log", cwd=clone(api.under_test.url(path), tmp_path / "clone"))
