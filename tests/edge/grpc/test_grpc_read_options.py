"""The options of lists of refs, logs and diffs over the wire: each does what git's own does."""

import json
from typing import Any

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from support.cli import runner
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Api

from quorepo import errors
from quorepo.v1 import commit_pb2, diff_pb2, ref_pb2

LOG, DIFF = "team/log", "team/diff"
START = 1_600_000_000
SINCE, UNTIL = START + 3, START + 5
COUNTED: list[tuple[dict[str, Any], list[str]]] = [
    ({"since": Timestamp(seconds=SINCE)}, [f"--since={SINCE}"]),
    ({"until": Timestamp(seconds=UNTIL)}, [f"--until={UNTIL}"]),
    ({"first_parent": True}, ["--first-parent"]),
]


def lines(work: WorkTree, *arguments: str) -> list[str]:
    return work.git(*arguments).stdout.splitlines()


@pytest.fixture(scope="module")
def log(api: Api, tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    """Two authors, a merge, a second between commits, and branches whose names go back in time."""
    work = WorkTree(tmp_path_factory.mktemp("log") / "work")

    def at(second: int, author: str, *command: str) -> None:
        who = {"GIT_AUTHOR_NAME": author, "GIT_COMMITTER_DATE": f"{START + second} +0000"}
        work.git(*command, f"--message={second}", environment=who)

    commit = ("commit", "--quiet", "--allow-empty")
    at(1, "Ann", *commit)
    work.git("branch", "z")
    at(2, "Bob", *commit)
    work.git("checkout", "--quiet", "-b", "side")
    at(3, "Ann", *commit)
    at(5, "Bob", *commit)
    work.git("checkout", "--quiet", "main")
    at(4, "Bob", *commit)
    work.git("branch", "y")
    at(6, "Ann", "merge", "--quiet", "--no-ff", "side")
    at(7, "Bob", *commit)
    work.git("checkout", "--quiet", "-b", "a")
    at(8, "Ann", *commit)
    work.git("push", "--quiet", api.under_test.url(LOG), "--all")
    return work


@pytest.mark.parametrize(
    ("descending", "key"), [(False, "committerdate"), (True, "-committerdate")]
)
def test_refs_are_listed_by_the_date_of_their_commits(
    api: Api, log: WorkTree, descending: bool, key: str
) -> None:
    request = ref_pb2.ListRefsRequest(
        repository=LOG, order=ref_pb2.REF_ORDER_COMMITTER_DATE, descending=descending, page_size=2
    )
    names: list[str] = []
    while not names or request.page_token:
        page = api.call(api.refs.ListRefs, request)
        names += [ref.name.decode() for ref in page.refs]
        request.page_token = page.next_page_token
    assert names == lines(log, "for-each-ref", f"--sort={key}", "--format=%(refname)")


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({"author": b"Ann <author@"}, ["--author=Ann <author@"]),
        ({"author": b"aNN", "ignore_case": True}, ["--regexp-ignore-case", "--author=aNN"]),
        *COUNTED,
        ({"parents_max": 1}, ["--max-parents=1"]),
    ],
)
def test_filtered_commit_list_matches_git_log(
    api: Api, log: WorkTree, fields: dict[str, Any], options: list[str]
) -> None:
    request = commit_pb2.ListCommitsRequest(repository=LOG, revisions=[b"main"], **fields)
    found = [commit.oid for commit in api.call(api.commits.ListCommits, request).commits]
    assert found == lines(log, "log", "--format=%H", *options, "main")
    assert 0 < len(found) < len(lines(log, "log", "--format=%H", "main"))


@pytest.mark.parametrize(("fields", "options"), COUNTED)
def test_filtered_commit_count_matches_git_rev_list(
    api: Api, log: WorkTree, fields: dict[str, Any], options: list[str]
) -> None:
    request = commit_pb2.CountCommitsRequest(repository=LOG, revisions=[b"main"], **fields)
    count = api.call(api.commits.CountCommits, request).count
    assert [str(count)] == lines(log, "rev-list", "--count", *options, "main")
    assert 0 < count < len(lines(log, "rev-list", "main"))


def text(word: str, new: int = 0) -> str:
    """Twenty lines, the last `new` of them changed."""
    return "".join(f"{word} {n} {'new' if n >= 20 - new else 'old'}\n" for n in range(20))


@pytest.fixture(scope="module")
def changed(api: Api, tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    """Two commits with every status between them, and renames of three similarities."""
    work = WorkTree(tmp_path_factory.mktemp("diff") / "work")
    words = ("same", "close", "far", "source", "still", "gone", "type")
    work.commit("first", {word: text(word) for word in words})
    for word in ("same", "close", "far"):
        work.git("mv", word, f"{word}-moved")
    work.git("rm", "--quiet", "gone", "type")
    (work.path / "type").symlink_to("still")
    files = {
        "close-moved": text("close", 1),
        "far-moved": text("far", 8),
        "source": text("source", 2),
        "source-copy": text("source", 1),
        "still-copy": text("still"),
        "added": text("added"),
    }
    work.commit("second", files)
    work.git("push", "--quiet", api.under_test.url(DIFF), "main")
    return work


def shown(change: diff_pb2.FileChange) -> str:
    """A line of `git diff --name-status`."""
    status = diff_pb2.ChangeStatus.Name(change.status).removeprefix("CHANGE_STATUS_")[0]
    paths = [path.decode() for path in dict.fromkeys((change.old_path, change.new_path)) if path]
    return "\t".join([f"{status}{change.similarity:03}" if status in "RC" else status, *paths])


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({}, ["-M"]),
        ({"no_renames": True}, ["--no-renames"]),
        ({"rename_similarity": 90}, ["-M90%"]),
        ({"find_copies": True}, ["-C"]),
        ({"find_copies": True, "rename_similarity": 90}, ["-C90%"]),
    ],
)
def test_name_status_diff_matches_git(
    api: Api, changed: WorkTree, fields: dict[str, Any], options: list[str]
) -> None:
    request = diff_pb2.DiffRequest(
        repository=DIFF,
        range=diff_pb2.DiffRange(base=b"main~1", head=b"main"),
        options=diff_pb2.DiffOptions(**fields),
        format=diff_pb2.DIFF_FORMAT_NAME_STATUS,
    )
    _, *parts, trailer = api.stream(api.diffs.Diff, request)
    told = [shown(part.change) for part in parts]
    asked = ("diff", "--name-status", "main~1", "main")
    assert told == lines(changed, *asked, *options)
    assert not fields or told != lines(changed, *asked, "-M")
    assert trailer.trailer.additions == 0


def test_a_log_follows_a_renamed_file_on_each_line_of_history(api, client, endpoint, path, work):
    text = "".join(f"line {number}\n" for number in range(20))
    work.commit("add", {"old": text})
    work.git("switch", "--quiet", "--create", "side")
    work.commit("edit", {"old": text + "more\n"})
    work.git("switch", "--quiet", "main")
    work.git("mv", "old", "new")
    work.commit("move", {"new": "top\n" + text})
    work.git("merge", "--quiet", "--message=merge", "side")
    work.git("switch", "--quiet", "side")
    work.commit("discarded", {"old": text + "less\n"})
    work.git("switch", "--quiet", "main")
    work.git("merge", "--quiet", "--strategy=ours", "--message=discard", "side")
    work.commit("another file", {"old": "other"})
    work.git("push", "--quiet", api.under_test.url(path), "main")

    def subjects(**options):
        found = client.commits.list(path, "main", page_size=1, **options)
        return sorted(commit.message.strip() for commit in found)

    assert subjects(paths=["new"]) == [b"merge", b"move"]
    assert subjects(paths=["new"], follow=True) == [b"add", b"edit", b"merge", b"move"]
    run = runner(work.path.parent, endpoint)
    logged = run("log", path, "--path", "new", "--follow", "-o", "json", QUOREPO_TOKEN=TOKEN)
    assert "add\n" in [commit["message"] for commit in json.loads(logged.stdout)]
    with pytest.raises(errors.InvalidArgument, match="exactly one file"):
        subjects(follow=True)
