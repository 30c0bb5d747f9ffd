"""The pages and calls that work on one repository of `large_shapes.py`, for tests of cost."""

import re
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path

from dulwich.protocol import pkt_seq

from quorepo.rpc.features import web
from quorepo.types import DiffOptions, FileAction, RefTransaction, RefUpdate, Signature
from support.edge import TOKEN
from support.repositories.large_shapes import (
    FILE,
    SIZES,
)
from support.repositories.packing import PackWriter

PAGES = (
    "tree/main", "tree/main/new", f"blob/main/{FILE}", f"blame/main/{FILE}", f"raw/main/{FILE}",
    "commits/main", f"commits/main/{FILE}", "commit/main", "compare/main~1...main", "tags",
    "branches", "ref-log", "lfs", "search?q=7", "", "archive/main.zip", "commit/main.patch",
    "compare/main~1...main.diff", "commit/main?format=raw", "branches?sort=date",
)  # fmt: skip
ADA = Signature("Ada", "ada@example.org")
PATCH = b"--- /dev/null\n+++ b/new/patched\n@@ -0,0 +1 @@\n+text\n"


class PageRefused(Exception):
    """Raised for a page whose status is not 200."""


def reads(client, browser, path, take=list):
    """Returns the reads by name. A name starts with the page or the call. `take` gets each list or
    stream, and `take([body])` each page."""

    def page(url):
        shown = browser.get(f"/{path}.git/{url}")
        is_bounded = url.endswith((".patch", ".diff")) and path.endswith(f"-{SIZES[1]}")
        if shown.status != 200 and not (is_bounded and shown.status == 413):
            raise PageRefused(shown.status, url)
        return take([shown.body])

    ends, renames = (path, "main~1", "main"), DiffOptions(renames=True)
    return {f"/{url}": lambda url=url: page(url) for url in PAGES} | {
        "ListChangedPaths": lambda: next(client.diffs.changes(*ends, options=renames).pages()),
        "Diff": lambda: take(islice(client.diffs.patches(*ends, options=renames), 3000)),
        "GetCommitStats": lambda: client.commits.stats(path, "main"),
        "ListTree": lambda: take(client.commits.tree(path, "main", "new")),
        "ListTree with last commits": lambda: next(
            client.commits.tree(path, "main", "new", with_last_commit=True).pages()
        ),
        "ListFiles": lambda: take(client.commits.files(path, "main")),
        "ListBlobs": lambda: take(client.blobs.list(path, "main")),
        "Blame": lambda: take(client.commits.blame(path, FILE, "main")),
        "SearchContent": lambda: client.commits.search(path, "absent", "main"),
        "ListRefs": lambda: take(client.refs.list(path)),
        "ListRefsContaining": lambda: take(client.refs.containing(path, "main~1")),
        "ListRefLog": lambda: next(client.refs.log(path).pages()),
        "GetRepositoryChecksum": lambda: client.repositories.checksum(path),
        "GetArchive": lambda: take(client.repositories.archive(path, "main")),
        "MergeCheck": lambda: client.operations.merge_check(*ends),
        "GetDiffStats": lambda: client.diffs.stats(*ends, options=renames),
        "GetBlob": lambda: client.blobs.file(path, FILE),
        "ReadBlob": lambda: take(client.blobs.read(path, client.commits.entry(path, FILE).oid)),
        "BatchGetBlobs": lambda: take(client.blobs.batch(path, [FILE.encode()], "main")),
        "GetCommit": lambda: client.commits.get(path, "main"),
        "GetSignedBytes": lambda: client.commits.signed_bytes(path, "main"),
        "GetTreeEntry": lambda: client.commits.entry(path, FILE),
        "ListCommits": lambda: take(client.commits.list(path, "main", paths=[FILE], follow=True)),
        "ListCommits without a filter": lambda: take(client.commits.list(path, page_size=1000)),
        "CountCommits": lambda: client.commits.count(path, "main", paths=[FILE]),
        "CountDivergingCommits": lambda: client.commits.count_diverging(*ends),
        "IsAncestor": lambda: client.commits.is_ancestor(*ends),
        "GetLastCommitForPath": lambda: client.commits.last_for_path(path, FILE),
        "CheckObjectsExist": lambda: client.commits.check_objects(path, ["main"]),
        "ListRefs by date": lambda: take(client.refs.list(path, order="date")),
        "GetRef": lambda: client.refs.get(path, "refs/heads/main"),
        "CheckRefExists": lambda: client.refs.exists(path, "refs/heads/main"),
        "GetDefaultBranch": lambda: client.refs.default_branch(path),
        "FindMergeBase": lambda: client.refs.merge_bases(path, ["main", "main~1"]),
        "ListLfsFiles": lambda: take(client.lfs.files(path)),
        "GetRepository": lambda: client.repositories.get(path),
        "GetRepositorySize": lambda: client.repositories.size(path),
        "UploadPack": lambda: take(client.transfers.upload_pack_refs(path)),
        "ReceivePack": lambda: take(client.transfers.receive_pack_refs(path)),
    }


def push_copies_of_refs(client, path):
    """Does without git, whose own time grows with the square of the refs that it pushes."""
    refs = list(client.refs.list(path))
    commands = [f"{'0' * 40} {ref.oid} refs/tags/copy{n}".encode() for n, ref in enumerate(refs)]
    commands[0] += b"\0report-status"
    list(client.transfers.receive_pack(path, pkt_seq(*commands) + PackWriter().finish()))
    client.refs.get(path, f"refs/tags/copy{len(refs) - 1}")


def steps(client, work, url, path, done, token=TOKEN, sent_refs=()):
    """Returns the calls that run once and in order. `done` has the results of the earlier ones.

    `sent_refs` limits the push mirror, which takes a push for every 1,000 refs.
    """
    do, refs, repositories = client.operations, client.refs, client.repositories
    fork, by = f"{path}-fork", {"message": "m", "author": ADA}

    def side(name):
        """Creates a branch that has diverged from main, and returns the path and its name."""
        do.commit_files(path, name, [FileAction("create", name, b"a")], start="main~1", **by)
        return path, name

    source, mirror = re.sub("//.*@", "//", url), f"{path}-mirror"
    login = {"authorization": f"Bearer {token}"}

    def imported():
        client.imports.wait(client.imports.start(f"{path}-import", source, **login).name)
        refs.get(f"{path}-import", "refs/heads/main")

    def synced(path):
        assert not client.mirrors.sync(path)[0].status.is_failing

    def mirrored(path, url, direction, target, patterns=()):
        repositories.create(target)
        client.mirrors.add(path, url, direction, refs=patterns, **login)
        synced(path)
        refs.get(target, "refs/heads/main")

    def creation(name):
        return [RefUpdate(f"refs/heads/{name}", done["CreateBranch"].oid, "")]

    return {
        "git clone": lambda: work.git("clone", "--bare", url, "clone.git"),
        "git push of a branch": lambda: work.git("push", url, "main:pushed"),
        "CreateBranch": lambda: do.create_branch(path, "topic", "main"),
        "CommitFiles": lambda: do.commit_files(
            path, "topic", [FileAction("write", FILE, b"a")], **by
        ),
        "CommitFiles with a patch": lambda: do.apply_patch(path, "topic", PATCH, **by),
        "Merge": lambda: do.merge(*side("merged"), "main", **by),
        "CherryPick": lambda: do.cherry_pick(*side("picked"), "main", committer=ADA),
        "Revert": lambda: do.revert(path, "merged", "main", author=ADA),
        "Rebase": lambda: do.rebase(path, "pushed", side("base")[1], committer=ADA),
        "git push that lands": lambda: work.git("push", url, "main:refs/land/base"),
        "CreateTag": lambda: do.create_tag(path, "tag", "main", message="m", tagger=ADA),
        "GetTag": lambda: client.tags.get(path, "tag"),
        "DeleteTag": lambda: do.delete_tag(path, "tag"),
        "UpdateRefs": lambda: refs.update(path, creation("one")),
        "BatchUpdateRefs": lambda: refs.update_many([RefTransaction(path, creation("two"))]),
        "SetDefaultBranch": lambda: refs.set_default_branch(path, "two"),
        "SetHead": lambda: refs.set_head(path, branch="main"),
        "DeleteRefs": lambda: refs.delete(path, ["refs/heads/one"]),
        "DeleteBranch": lambda: do.delete_branch(path, "two"),
        "RestoreRefs": lambda: refs.restore(path, before=done["DeleteBranch"].revision),
        "ForkRepository": lambda: repositories.fork(path, fork),
        "FetchRef": lambda: do.fetch_ref(fork, "late", side("late")[1], source_repository=path),
        "CreateBundle": lambda: b"".join(repositories.bundle(path)),
        "CreateRepositoryFromBundle": lambda: client.imports.from_bundle(
            f"{path}-copy", done["CreateBundle"]
        ),
        "ImportRepository": imported,
        "AddMirror": lambda: mirrored(mirror, source, "pull", mirror),
        "ResumeMirror": lambda: client.mirrors.resume(mirror),
        "SyncMirrors": lambda: synced(mirror),
        "AddMirror push": lambda: mirrored(
            f"{path}-copy", f"{source}-sent", "push", f"{path}-sent", sent_refs
        ),
        "ReceivePack of many refs": lambda: push_copies_of_refs(
            client, f"{path}-copy" if sent_refs else f"{path}-sent"
        ),
        "Watch": lambda: next(client.events.watch(f"{path}-import", from_beginning=True)),
        "PurgeRepository": lambda: repositories.purge(
            repositories.delete(f"{path}-import").repository_id
        ),
        "FsckRepository": lambda: repositories.fsck(path),
        "OptimizeRepository": lambda: repositories.optimize(path),
        "PruneRepository": lambda: repositories.prune(path),
        "RenameRepository": lambda: repositories.rename(fork, f"{fork}-renamed"),
        "DeleteRepository": lambda: repositories.delete(path),
        "UndeleteRepository": lambda: repositories.undelete(done["GetRepository"].repository_id),
        "CutHistory": lambda: client.cluster.cut_history(datetime.now(UTC)),
    }


def all_pages():
    source = "".join(file.read_text() for file in Path(web.__file__).parent.rglob("*.py"))
    return {f"/{name}" for name in re.findall(r'Route\(\s*"(.*?)"', source)}
