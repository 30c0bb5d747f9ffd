"""After a push the next view is made from the change, however many refs and packs there are."""

import pytest
from support.git import WorkTree, git, refs_of, use_ref_files
from support.grpc_api import Api
from support.maintenance import run_maintenance

from quorepo.cluster.state.lookups import by_key
from quorepo.storage.git.protocol.ref_table import RefBlock
from quorepo.v1 import ref_pb2


@pytest.fixture
def many_branches(api: Api, work: WorkTree, path: str) -> str:
    oid = work.commit("first")
    names = ["main", *(f"other/{number}" for number in range(600))]
    lines = "".join(f"{oid} refs/heads/{name}\n" for name in names)
    use_ref_files(work.path / ".git")
    (work.path / ".git" / "packed-refs").write_text(lines)
    url = api.under_test.url(path)
    work.git("push", "--quiet", "--all", url)
    assert len(refs_of(url)) >= len(names)
    return url


def test_view_refresh_after_a_push_reads_only_the_new_pack_row_and_changed_ref(
    api: Api, work: WorkTree, path: str, many_branches: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, reads = api.under_test, api.under_test.edge.replica.reads
    pack_rows, slow = [], []

    def packs_in(*arguments, read=by_key._packs_after):
        pack_rows.extend(rows := read(*arguments))
        return rows

    def note(owner, name: str) -> None:
        function = getattr(owner, name)
        patch.setattr(owner, name, lambda *a, **k: slow.append(name) or function(*a, **k))

    with monkeypatch.context() as patch:
        patch.setattr(by_key, "_packs_after", packs_in)
        note(by_key, "refs_in")
        note(RefBlock, "rows")
        note(reads.states, "in_thread")
        for number in range(2):
            work.commit(f"next {number}")
            work.git("push", "--quiet", many_branches, "main")
            server.do(reads.open(path))
    assert (len(pack_rows), slow) == (2, [])
    for _ in range(2):
        view = server.do(reads.open(path))
        fresh = reads.snapshot(view.group, view.repository_id)
        assert list(view.refs.items()) == fresh.refs
        assert view.pack_digests == [row.digest for row in fresh.packs]
        assert bytes.fromhex(work.head()) in view.packs
        run_maintenance(api, path, "optimize")
    assert len(view.pack_digests) == 1


def test_detached_head_is_advertised_only_once_after_a_view_refresh(
    api: Api, work: WorkTree, path: str, many_branches: str
) -> None:
    request = ref_pb2.SetHeadRequest(
        repository=path, oid=work.head(), expected_branch=b"refs/heads/main"
    )
    api.call(api.refs.SetHead, request)
    assert git("ls-remote", many_branches).stdout.count("\tHEAD\n") == 1
