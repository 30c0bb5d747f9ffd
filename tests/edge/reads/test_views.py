"""Pictures of repositories: what one leaves to the next."""

import gc
import os
import random
from pathlib import Path

import pytest
from support.git import WorkTree
from support.grpc_api import serving_api
from support.maintenance import push_many

from quorepo.storage.errors import DamagedPack


def test_packs_stay_open_from_one_push_to_the_next_however_many_there_are(
    tmp_path: Path, work: WorkTree, path: str
) -> None:
    """Above limits.open_packs_max each commit through the API opened all of them again."""
    with serving_api(tmp_path / "data", limits={"open_packs_max": 8}) as api:

        def opened() -> list[int]:
            view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
            return [pack.number for pack in view.packs.packs]

        push_many(api, work, path, 12)
        before = opened()
        assert len(before) == 12
        push_many(api, work, path, 1)
        gc.collect()
        assert opened()[:12] == before


def test_packs_of_least_recently_used_repositories_are_closed(
    tmp_path: Path, work: WorkTree, path: str
) -> None:
    """Each picture of a repository held its packs open: a node ran out of files."""
    with serving_api(tmp_path / "data", limits={"open_packs_max": 8}) as api:
        edge = api.under_test.edge
        work.commit("first")
        for number in range(60):
            url = api.under_test.url(f"{path}-{number}")
            work.git("push", "--quiet", url, "HEAD:refs/heads/main")
            assert api.under_test.do(edge.replica.reads.open(f"{path}-{number}")).packs.packs
        gc.collect()
        # Eight are kept by the cache of packs, and four times as many by pictures.
        assert 1 <= edge.replica.pack_cache.open_packs <= 40
        first = api.under_test.do(edge.replica.reads.open(f"{path}-0"))
        assert first.refs[b"refs/heads/main"] in first.packs


def test_repaired_pack_is_reopened(tmp_path: Path, work: WorkTree, path: str) -> None:
    """Readers of a repository that did not change kept to the damaged file that they had open."""
    with serving_api(tmp_path / "data") as api:
        reads = api.under_test.edge.replica.reads
        work.commit("first", {"large": random.Random(1).randbytes(40_000).hex()})
        work.git("push", "--quiet", api.under_test.url(path), "HEAD:refs/heads/main")
        blob = bytes.fromhex(work.git("rev-parse", "HEAD:large").stdout.strip())
        view = api.under_test.do(reads.open(path))
        pack, _ = view.layout.pack_paths(view.repository_id, view.pack_digests[0])
        good = pack.read_bytes()
        pack.chmod(0o600)
        with pack.open("r+b") as file:
            file.seek(len(good) // 2)
            file.write(bytes(1000))
        with pytest.raises(DamagedPack):
            view.packs.get(blob)
        # As cluster/packs/scrub.py does it.
        view.layout.damaged.mkdir(exist_ok=True)
        (healed := pack.with_name("healed")).write_bytes(good)
        healed.rename(pack)
        os.utime(view.layout.damaged)
        assert len(api.under_test.do(reads.open(path)).packs.get(blob)[1]) == 80_000


def test_history_caches_are_bounded_by_size_and_not_by_a_few_repositories(api, client, pushed):
    history = api.under_test.edge.content.history
    paths = [f"{pushed}-{number}" for number in range(20)]

    def read_all():
        for path in paths:
            list(client.commits.list(path, "main"))
        return sum(caches.estimated_bytes() for caches in list(history._caches.values()))

    for path in paths:
        client.repositories.fork(pushed, path)
    size = read_all()
    assert len(history._caches) >= 20
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(history, "_cached_bytes_max", size // 4)
        assert read_all() < size // 2
