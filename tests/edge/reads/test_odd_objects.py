"""Whatever a push accepts, under any fsck setting, every call and page can work with."""

from itertools import islice

import pytest
from dulwich.protocol import pkt_seq
from support.api import repository_calls
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.pages import Browser
from support.repositories.large_shapes import FILE
from support.repositories.packing import IDENT, PackWriter, commit, object_id, tree

from quorepo import errors
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE
from quorepo.storage.verify import fsck_policy
from quorepo.types import FileAction

PEOPLE = b"author %b\ncommitter %b\n" % (IDENT, IDENT)
TAGGER = b"tag v1\ntagger %b\n" % IDENT
# What follows a commit's parents, what follows a tag's type, and more entries of a tree. Those
# whose name begins with "lax" need relaxed checks.
SHAPES = {
    "extra-headers": (
        PEOPLE + b" continued\nbare\nparent x\nencoding \xff\n x\nmergetag y\ngpgsig\n\n\xff",
        b"tag a b\nbare\n\n\xff\n-----BEGIN PGP SIGNATURE-----",
        [("040000", b"0", TREE), ("100664", b"\xff\n\t\\", BLOB), ("120000", b".mailmap", BLOB)],
    ),
    "lax-nobody": (
        b"\nparent of none\nauthor of this\ncommitter too\n",
        b"",
        [("100644", b"x", BLOB), ("40000", b"x", TREE), ("100644", b"a/b", BLOB)],
    ),
    "lax-broken": (
        b"author <\nauthor B\ncommitter > 01 x\nencoding utf-16\n\n\0",
        b"tagger \n\n\0",
        [
            *(("40000", name, TREE) for name in (b".", b"..", b".git", b".gitattributes")),
            *(("100644", name, BLOB) for name in (b"n" * 5000, b"/", b".gitmodules")),
            ("160000", b"module", COMMIT),
        ],
    ),
    "no-message": (PEOPLE, TAGGER, [("40755", b"z", TREE), ("100000", b"zero", BLOB)]),
    "lax-no-headers": (b"", b"\n", [("100644", b"b", BLOB), ("100644", b"a", BLOB)]),
}
# These would copy a commit without an author, or bring in a name that git does not check out.
REFUSED = {
    "lax-nobody": ("CherryPick", "Rebase"),
    "lax-broken": ("Merge", "CherryPick", "Revert", "Rebase"),
    "lax-no-headers": ("CherryPick", "Rebase"),
}
QUICK = ("extra-headers", "lax-nobody")
WRITES = (
    "CreateBranch", "CommitFiles", "CommitFiles with a patch", "Merge", "CherryPick", "Revert",
    "Rebase", "CreateTag", "GetTag", "ForkRepository", "FetchRef", "CreateBundle",
    "CreateRepositoryFromBundle", "FsckRepository", "OptimizeRepository", "PruneRepository",
)  # fmt: skip


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    lax = {"lax/*": dict.fromkeys(fsck_policy._ERRORS, "ignore")}
    with serving_api(tmp_path_factory.mktemp("node") / "data", git={"fsck": lax}) as api:
        yield api


def push(client, path, refs, pack):
    lines = [b"%b %b refs/%b" % (b"0" * 40, oid.hex().encode(), ref) for ref, oid in refs.items()]
    lines[0] += b"\0report-status"
    report = b"".join(client.transfers.receive_pack(path, pkt_seq(*lines) + pack.finish()))
    assert report.count(b"ok refs/") == len(refs), report


def push_shape(client, path, shape):
    """Pushes three odd commits as main, with odd trees, and an odd tag of each kind of object."""
    headers, tag_headers, entries = SHAPES[shape]
    pack = PackWriter()

    def add(kind, content):
        pack.whole(kind, content)
        return object_id(kind, content)

    ids = {TREE: add(TREE, b""), COMMIT: bytes(20)}
    parent, refs = b"", {}
    for number in range(1, 4):
        ids[BLOB] = add(BLOB, b"line\n" * number)
        folder = add(TREE, tree(("100644", b"file", ids[BLOB])))
        rows = [("100644", b"new.c", ids[BLOB]), ("40000", b"new", folder)]
        rows += [(mode, name, ids[kind]) for mode, name, kind in entries]
        if "lax" not in shape:
            rows.sort(key=lambda row: row[1] + b"/" * (row[1] == b"new"))
        root = add(TREE, tree(*rows))
        tip = add(COMMIT, b"tree %b\n%b%b" % (root.hex().encode(), parent, headers))
        parent = b"parent %b\n" % tip.hex().encode()
        refs[b"heads/main"] = refs[b"heads/pushed"] = tip
    plain = add(COMMIT, commit(ids[TREE], [tip]))
    for kind, oid in {b"commit": tip, b"tree": root, b"blob": ids[BLOB], b"tag": None}.items():
        target = (oid or refs[b"tags/of-commit"]).hex().encode()
        refs[b"tags/of-" + kind] = add(TAG, b"object %b\ntype %b\n%b" % (target, kind, tag_headers))
    client.repositories.create(path, default_branch="main")
    push(client, path, refs | {b"heads/emptied": plain}, pack)


@pytest.mark.parametrize(
    "shape", [one if one in QUICK else pytest.param(one, marks=pytest.mark.slow) for one in SHAPES]
)
def test_every_call_and_page_works_with_odd_objects(api, client, shape):
    path, done, failed = shape.replace("lax-", "lax/"), {}, {}
    push_shape(client, path, shape)
    browser = Browser(api.under_test.address).sign_in(TOKEN)
    calls = repository_calls.reads(client, browser, path)
    steps = repository_calls.steps(client, None, "", path, done)
    calls |= {name: steps[name] for name in WRITES}
    calls["landing"] = lambda: push(
        client, path, {b"land/base": bytes.fromhex(done["CreateBranch"].oid)}, PackWriter()
    )
    for name in ("of-commit", "of-tree", "of-blob", "of-tag"):
        calls[f"tag {name}"] = lambda name=name: (
            client.tags.get(path, name),
            client.tags.signed_bytes(path, name),
        )
        for page in (f"tree/{name}", f"commits/{name}"):
            assert browser.get(f"/{path}.git/{page}").status in (200, 400, 404)
    for name, call in calls.items():
        try:
            done[name] = call()
        except (errors.ApiError, AssertionError) as error:
            failed[name] = getattr(error, "reason", ""), str(error)
    reasons = {name: reason for name, (reason, _) in failed.items()}
    assert reasons == dict.fromkeys(REFUSED.get(shape, ()), "REJECTED"), str(failed)
    for is_recursive in (False, True):
        whole, paged = (
            islice(client.commits.tree(path, "main", recursive=is_recursive, page_size=size), 50)
            for size in (100, 1)
        )
        assert list(paged) == list(whole)
    assert [len(one.parent_oids) for one in done["ListCommits"]] == [1, 1, 0]
    assert len(list(client.commits.blame(path, FILE, "of-tag"))) == 3


def test_cherry_pick_keeps_the_author_and_message_of_a_commit_with_a_wrong_encoding_header(
    client, path
):
    """git writes this with `i18n.commitEncoding=UTF-16`. Any even number of bytes decodes."""
    pack, ada, empty = PackWriter(), repository_calls.ADA, object_id(TREE, b"")
    base = commit(empty, [])
    root = tree(("100644", b"file", object_id(BLOB, b"")))
    odd = b"tree %b\nauthor Al <a@b> 1 +0000\n" % object_id(TREE, root).hex().encode()
    odd += b"committer %b\nencoding UTF-16\n\nfix\n" % IDENT
    for kind, content in ((BLOB, b""), (TREE, b""), (TREE, root), (COMMIT, base), (COMMIT, odd)):
        pack.whole(kind, content)
    client.repositories.create(path, default_branch="main")
    refs = {b"heads/main": object_id(COMMIT, base), b"heads/odd": object_id(COMMIT, odd)}
    push(client, path, refs, pack)
    client.operations.cherry_pick(path, "main", "odd", committer=ada)
    copy, original = (client.commits.get(path, name) for name in ("main", "odd"))
    assert (copy.author, copy.message) == (original.author, original.message)


@pytest.mark.parametrize("kind", ObjectFormat)
def test_empty_tree_is_always_readable_but_cannot_be_tagged_unless_stored(client, path, kind):
    empty, ada = kind.new_hash(b"tree 0\0").hexdigest(), repository_calls.ADA
    client.repositories.create(path, default_branch="main", object_format=kind.value)
    files = [FileAction("write", "d/ä b", b"1\n")]
    client.operations.commit_files(path, "main", files, message="m", author=ada)
    assert [one.status for one in client.diffs.changes(path, empty, "main")] == ["added"]
    assert [one.status for one in client.diffs.changes(path, "main", empty)] == ["deleted"]
    (added,) = client.diffs.patches(path, f"{empty}^{{tree}}", "main")
    assert b' b"\t\n@@' in added.patch  # git ends a name that has a space with a tab
    assert client.commits.entry(path, "", empty).oid == empty
    assert not list(client.commits.tree(path, empty))
    assert not list(client.commits.files(path, empty))
    assert b"".join(client.repositories.archive(path, empty))
    with pytest.raises(errors.NotFound):
        client.operations.create_tag(path, "tag", empty)
