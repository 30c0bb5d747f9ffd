"""What git asks for in a fetch, seen in its packet trace, and what comes of it.

git does without a capability silently; so each test looks at the request first.
"""

import re
from pathlib import Path

import pytest
from support.edge import EdgeUnderTest
from support.git import WorkTree, clone, git

_PACKET = re.compile(r" packet: +\S+([<>]) (?:\\1)?(.*)")  # \1: a band


class Trace:
    """What one git command and its helpers said and heard, line by line."""

    def __init__(self, version: int, *arguments: str, cwd: Path) -> None:
        done = git(
            "-c", f"protocol.version={version}", *arguments,
            cwd=cwd, environment={"GIT_TRACE_PACKET": "1"},
        )  # fmt: skip
        self.text = done.stderr
        packets = _PACKET.findall(done.stderr)
        self.sent = [line for direction, line in packets if direction == ">"]
        self.heard = [line for direction, line in packets if direction == "<"]
        self.all_sent = " ".join(self.sent)


def eleven_commits(work: WorkTree) -> None:
    text = [f"line {number}\n" for number in range(400)]
    for number in range(11):
        text[number * 7] = f"changed in {number}\n"
        work.commit(f"change {number}", {"text.txt": "".join(text)})
    work.git("tag", "--annotate", "--message=note", "v1", "HEAD~1")


@pytest.fixture
def cloned(server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path) -> Path:
    """A clone of 8 commits, to which others and a tag were pushed since."""
    work.fill(eleven_commits)
    work.git("push", "--quiet", server.url(path), "main~3:refs/heads/main")
    target = clone(server.url(path), tmp_path / "clone")
    work.git("push", "--quiet", server.url(path), "main", "v1")
    return target


@pytest.mark.parametrize("version", [0, 2])
def test_include_tag_sends_a_tag_with_its_commit_without_a_want(cloned: Path, version: int) -> None:
    trace = Trace(version, "fetch", "origin", "main:refs/heads/there", cwd=cloned)
    for capability in ("include-tag", "thin-pack", "ofs-delta"):
        assert capability in trace.all_sent
    tag = git("rev-parse", "v1", cwd=cloned).stdout.strip()
    wants = [line for line in trace.sent if line.startswith("want")]
    assert not [line for line in wants if tag in line or "v1" in line], "it came without a question"
    git("fsck", "--full", "--strict", cwd=cloned)


@pytest.mark.parametrize("version", [0, 2])
def test_quiet_fetch_gets_no_progress_messages(cloned: Path, version: int) -> None:
    trace = Trace(version, "fetch", "--quiet", "origin", cwd=cloned)
    assert "no-progress" in trace.all_sent
    assert "remote: " not in trace.text


def add_commits_of_its_own(repository: Path) -> None:
    """So that the 16 haves of git's first question are these and some, not all, of the others."""
    for number in range(12):
        git("commit", "--allow-empty", "--quiet", f"--message=own {number}", cwd=repository)


def test_protocol_v0_negotiation_ends_with_ready_and_needs_no_done(cloned: Path) -> None:
    add_commits_of_its_own(cloned)
    trace = Trace(0, "fetch", "origin", cwd=cloned)
    assert "multi_ack_detailed" in trace.all_sent
    assert "no-done" in trace.all_sent
    assert any(line.startswith("ACK ") and line.endswith(" ready") for line in trace.heard)
    assert "done" not in trace.sent


def test_protocol_v2_negotiation_ends_with_ready_and_needs_no_done(cloned: Path) -> None:
    add_commits_of_its_own(cloned)
    trace = Trace(2, "fetch", "origin", cwd=cloned)
    assert "acknowledgments" in trace.heard
    assert "ready" in trace.heard
    assert "done" not in trace.sent


@pytest.mark.parametrize("version", [0, 2])
def test_deepen_counts_from_the_clients_shallow_boundary(
    server: EdgeUnderTest, cloned: Path, path: str, tmp_path: Path, version: int
) -> None:
    target = tmp_path / f"shallow-{version}"
    git("clone", "--quiet", "--depth=2", server.url(path), str(target))
    trace = Trace(version, "fetch", "--deepen=3", "origin", cwd=target)
    assert "deepen 3" in trace.sent
    assert "deepen-relative" in trace.all_sent
    assert git("rev-list", "--count", "origin/main", cwd=target).stdout == "5\n"
    trace = Trace(version, "fetch", "--unshallow", "origin", cwd=target)
    assert "deepen 2147483647" in trace.sent
    assert git("rev-list", "--count", "origin/main", cwd=target).stdout == "11\n"
    git("fsck", "--full", "--strict", cwd=target)


def test_treeless_clone_fetches_its_trees_in_one_request(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    """A tree that is asked for by its id comes with those below it, not one by one."""
    work.commit("folders", {f"a{n % 3}/b{n % 5}/{n}.txt": f"{n}\n" for n in range(60)})
    work.git("push", "--quiet", server.url(path), "HEAD:refs/heads/main")
    target = tmp_path / "treeless"
    git("clone", "--quiet", "--filter=tree:0", "--no-checkout", server.url(path), str(target))
    trace = Trace(2, "checkout", "--quiet", "main", cwd=target)
    assert trace.all_sent.count("command=fetch") <= 2  # the trees, the files
    assert len(list(target.glob("a*/b*/*.txt"))) == 60


def test_a_tree_is_fetched_with_all_that_is_in_it(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    work.commit("folders", {"a/b/c.txt": "c\n", "d.txt": "d\n"})
    work.git("push", "--quiet", server.url(path), "HEAD:refs/heads/main")
    tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
    git("init", "--quiet", str(tmp_path / "new"))
    git("fetch", "--quiet", server.url(path), f"{tree}:refs/tags/tree", cwd=tmp_path / "new")
    listed = git("ls-tree", "-r", "refs/tags/tree", cwd=tmp_path / "new").stdout
    assert "a/b/c.txt" in listed
    assert git("cat-file", "-p", "refs/tags/tree:a/b/c.txt", cwd=tmp_path / "new").stdout == "c\n"


@pytest.mark.parametrize("option", ["--deepen=1", "--depth=4", "--unshallow"])
def test_deepening_brings_what_changed_and_not_all_files_again(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path, option: str
) -> None:
    work.commit("many", {f"folder{n % 9}/{n}.txt": f"{n}\n" for n in range(90)})
    for number in range(4):
        work.commit(f"{number}", {"folder1/1.txt": f"changed {number}\n"})
    work.git("push", "--quiet", server.url(path), "HEAD:refs/heads/main")
    target = tmp_path / "shallow"
    git("clone", "--quiet", "--depth=1", server.url(path), str(target))
    before = set((target / ".git/objects/pack").glob("*.idx"))
    git("-c", "fetch.unpackLimit=1", "fetch", "--quiet", option, "origin", cwd=target)
    (new,) = set((target / ".git/objects/pack").glob("*.idx")) - before
    received = git("verify-pack", "-v", str(new)).stdout.count(" blob ")
    assert received <= 4
    git("fsck", "--full", "--strict", cwd=target)


@pytest.mark.parametrize("filtered", [[], ["--filter=blob:none"]])
def test_repeated_depth_1_fetch_sends_only_the_missing_objects(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path, filtered: list[str]
) -> None:
    """As build machines do: `git fetch --depth=1` of another commit, time and again."""
    work.commit("many", {f"folder{n % 9}/{n}.txt": f"{n}\n" for n in range(90)})
    work.git("push", "--quiet", server.url(path), "HEAD:refs/heads/main")
    target = tmp_path / "shallow"
    git("clone", "--quiet", "--depth=1", *filtered, server.url(path), str(target))
    for number in range(3):
        work.commit(f"{number}", {"folder1/1.txt": f"changed {number}\n"})
        oid = work.commit(f"{number} again", {"folder2/2.txt": f"changed {number}\n"})
        work.git("push", "--quiet", server.url(path), "HEAD:refs/heads/main")
        before = set((target / ".git/objects/pack").glob("*.idx"))
        git(
            "-c", "fetch.unpackLimit=1", "fetch", "--quiet", "--depth=1", "origin", oid, cwd=target
        )  # fmt: skip
        (new,) = set((target / ".git/objects/pack").glob("*.idx")) - before
        listed = git("verify-pack", "-v", str(new)).stdout
        assert listed.count(" tree ") + listed.count(" blob ") <= 7
        git("checkout", "--quiet", oid, cwd=target)
        assert (target / "folder2/2.txt").read_text() == f"changed {number}\n"


def test_all_branches_are_deepened_whichever_is_fetched(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    for branch in ("main", "other"):
        work.git("checkout", "--quiet", "--orphan", f"new-{branch}")
        for number in range(5):
            work.commit(f"{branch} {number}")
        work.git("push", "--quiet", server.url(path), f"HEAD:refs/heads/{branch}")
    git(
        "clone", "--quiet", "--depth=1", "--no-single-branch", server.url(path), str(tmp_path / "c")
    )
    git("fetch", "--quiet", "--deepen=2", "origin", "main", cwd=tmp_path / "c")
    for branch in ("main", "other"):
        listed = git("rev-list", "--count", f"origin/{branch}", cwd=tmp_path / "c").stdout
        assert (branch, listed) == (branch, "3\n")
    git("fsck", "--full", "--strict", cwd=tmp_path / "c")


@pytest.mark.parametrize(
    ("option", "line"),
    [
        ("--shallow-since=@978307200", "deepen-since 978307200"),
        ("--shallow-exclude=v1", "deepen-not v1"),
        ("--filter=blob:none", "filter blob:none"),
        ("--filter=object:type=commit", "filter object:type=commit"),
    ],
)
def test_clone_options_are_sent_on_the_wire_and_the_clone_succeeds(
    server: EdgeUnderTest, work: WorkTree, cloned: Path, path: str, tmp_path: Path,
    option: str, line: str,
) -> None:  # fmt: skip
    work.commit("after the tag")
    work.git("push", "--quiet", server.url(path), "main")
    target = tmp_path / "asked"
    url = server.url(path)
    trace = Trace(2, "clone", "--no-checkout", option, url, str(target), cwd=tmp_path)
    assert line in trace.sent
    assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == work.head()
