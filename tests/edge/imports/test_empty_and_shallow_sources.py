"""An empty source gives an empty repository, as with `git clone`; a shallow one is named."""

import hashlib

import pytest
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.http_backend import backend
from support.importing import PB, STATES, answer, begin, failed, imported

import quorepo
from quorepo import errors


@pytest.fixture
def client(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


def only_protocol_0(handler):
    del handler.headers["Git-Protocol"]
    return False


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_import_of_an_empty_source_keeps_its_default_branch_and_object_format(
    api, client, path, tmp_path, object_format
):
    options = ("--initial-branch=trunk", f"--object-format={object_format}")
    git("init", "--quiet", "--bare", *options, str(tmp_path / "empty.git"))
    with backend(tmp_path) as source:
        done = imported(api, path, source.url("empty.git"))
    made = client.repositories.get(path)
    assert (made.head, made.object_format) == (b"refs/heads/trunk", object_format)
    assert refs_of(api.under_test.url(path)) == {}
    # A node that was started again finds the import in the log, also after a rename.
    client.repositories.rename(path, f"{path}-moved")
    request = PB.GetOperationRequest(name=f"n1/00000000/{done.request_id}")
    found = api.call(api.imports.GetOperation, request).operation
    assert (found.state, found.path) == (STATES.STATE_DONE, f"{path}-moved")
    assert begin(api, path, source.url("empty.git"), done.request_id).revision == done.revision


def test_first_push_sets_head_if_the_empty_source_named_no_branch(
    api, client, path, history, tmp_path
):
    git("init", "--quiet", "--bare", "--initial-branch=old", str(tmp_path / "empty.git"))
    with backend(tmp_path) as source:
        source.instead = only_protocol_0
        imported(api, path, source.url("empty.git"))
    history.git("push", "--quiet", api.under_test.url(path), "trunk")
    assert client.refs.default_branch(path).name == b"refs/heads/trunk"


def test_a_source_without_side_band_is_imported(api, path, source):
    folder = str(source.root / "app.git")
    refs = git("upload-pack", "--advertise-refs", folder).stdout.replace("side-band", "some-else")

    def plain(handler):
        if handler.body:
            return only_protocol_0(handler)
        kind = "application/x-git-upload-pack-advertisement"
        answer(handler, 200, refs.encode(), Content_Type=kind)
        return True

    source.instead = plain
    imported(api, path, source.url("app.git/"))
    assert refs_of(api.under_test.url(path))["HEAD"] == refs_of(folder)["HEAD"]


def test_import_of_a_source_with_only_a_detached_head_fails(api, path, source):
    folder = source.root / "app.git"
    head = git("rev-parse", "HEAD", cwd=folder).stdout.strip()
    git("update-ref", "--no-deref", "HEAD", head, cwd=folder)
    for name in git("for-each-ref", "--format=%(refname)", cwd=folder).stdout.split():
        git("update-ref", "-d", name, cwd=folder)
    assert "no branch and no tag" in failed(api, path, source.url("app.git")).error_message


def test_a_bundle_without_refs_and_objects_gives_an_empty_repository(client, path):
    pack = b"PACK\0\0\0\2\0\0\0\0"
    header = b"# v3 git bundle\n@object-format=sha256\n\n"
    bundle = header + pack + hashlib.sha256(pack).digest()
    with pytest.raises(errors.InvalidArgument, match="no branch or tag"):
        client.imports.from_bundle(path, bundle + b"more")
    with pytest.raises(errors.InvalidArgument, match="no bundle of an empty repository"):
        client.imports.from_bundle(path, b"")
    client.imports.from_bundle(path, bundle)
    assert client.repositories.get(path).object_format == "sha256"
    with pytest.raises(errors.AlreadyExists):
        client.imports.from_bundle(path, bundle)


@pytest.mark.parametrize("way", ["import", "bundle"])
def test_import_of_an_empty_sha1_source_still_accepts_a_sha256_push(
    api, client, path, tmp_path, way
):
    if way == "bundle":
        pack = b"PACK\0\0\0\2\0\0\0\0"
        client.imports.from_bundle(
            path, b"# v2 git bundle\n\n" + pack + hashlib.sha1(pack).digest()
        )
    else:  # an undecided repository looks like this one
        git("init", "--quiet", "--bare", "--object-format=sha1", str(tmp_path / "empty.git"))
        with backend(tmp_path) as source:
            imported(api, path, source.url("empty.git"))

    work = WorkTree(tmp_path / "work", object_format="sha256")
    work.commit("first")
    work.git("push", "--quiet", api.under_test.url(path), "main")
    assert client.repositories.get(path).object_format == "sha256"


def test_shallow_source_is_refused_unless_its_history_is_complete(
    api, client, path, history, tmp_path
):
    for name, branch in (("cut.git", "trunk"), ("whole.git", "main")):
        arguments = ("--quiet", "--bare", "--depth=1", f"--branch={branch}")
        git("clone", *arguments, history.path.as_uri(), str(tmp_path / name))
    with backend(tmp_path) as source:
        imported(api, f"{path}-whole", source.url("whole.git"))
        for source.instead in (None, only_protocol_0):
            message = failed(api, path, source.url("cut.git")).error_message
            assert "is shallow" in message
            assert "git fetch --unshallow" in message
    git("bundle", "create", "--quiet", "../cut.bundle", "--all", cwd=tmp_path / "cut.git")
    with pytest.raises(errors.ApiError, match="is shallow"):
        client.imports.from_bundle(path, tmp_path / "cut.bundle")
