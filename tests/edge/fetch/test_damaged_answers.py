"""Damage that only a client sees starts a repair, and no client causes unbounded hashing."""

import hashlib
import os
import shutil

import pytest
from support.git import clone, git

from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.reads import used_files
from quorepo.rpc.edge.reads.used_files import CheckQueue
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.unreadable_packs import expire_open_files, take_unreadable
from quorepo.storage.git.tables.file_check import FileCheck, StoredFile

MIB = 1024 * 1024


def flip(path):
    with path.open("r+b") as file:
        at = path.stat().st_size // 4
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1]), at)


def try_clone(url, folder):
    shutil.rmtree(folder / "copy", ignore_errors=True)
    return git("clone", "--bare", url, str(folder / "copy"), check=False)


@pytest.mark.parametrize("size", [1000, 200_000], ids=["small", "large"])
def test_a_damaged_cached_answer_is_built_again(server, work, path, tmp_path, monkeypatch, size):
    monkeypatch.setattr(server.edge.fetch.fetches, "small_replies", SmallReplies(0))
    for name in "ab":
        work.commit(name, {name: os.urandom(size)})
        work.git("push", server.url(path), "main")
    others = server.edge.replica.fetch_cache.paths()
    clone(server.url(path), tmp_path / "first")
    (answer,) = server.edge.replica.fetch_cache.paths() - others
    flip(answer)

    if size > 1000:
        assert try_clone(server.url(path), tmp_path).returncode
        server.settle_requests()
        server.do(server.edge.replica.reads.used_files.step())
    clone(server.url(path), tmp_path / "second")


@pytest.mark.parametrize("files", [1, 300], ids=["checked before", "checked later"])
def test_damaged_pack_sent_to_a_client_is_reported_and_clones_work_after_repair(
    server, work, path, tmp_path, files
):
    layout = server.edge.replica.states.layout(1)
    others = set(layout.repositories.rglob("*.pack"))
    work.commit("first", {f"{n}": os.urandom(200_000 // files) for n in range(files)})
    work.git("push", server.url(path), "main")
    (pack,) = set(layout.repositories.rglob("*.pack")) - others
    flip(pack)

    failed = try_clone(server.url(path), tmp_path)
    assert failed.returncode
    if files == 1:
        assert "this one will fetch a good copy" in failed.stderr
    else:
        server.settle_requests()
        server.do(server.edge.replica.reads.used_files.step())
    assert take_unreadable(layout) == {bytes.fromhex(pack.stem[5:])}

    flip(pack)
    expire_open_files(layout)
    clone(server.url(path), tmp_path / "healed")


@pytest.mark.parametrize(("keys", "mib_max"), [(1, 12), (1000, 28)], ids=["one file", "many"])
async def test_checksum_checks_of_served_files_stay_within_budget_under_a_request_flood(
    tmp_path, monkeypatch, keys, mib_max
):
    content = bytes(4 * MIB)
    file = StoredFile(tmp_path / "file", len(content), hashlib.sha256(content).digest())
    file.path.write_bytes(content)
    hashed, advance = [], FileCheck.advance
    monkeypatch.setattr(
        FileCheck, "advance", lambda *all_: hashed.append(advance(*all_)) or hashed[-1]
    )
    monkeypatch.setattr(used_files, "_SAVED_S_MAX", 5)
    now_s = 0
    queue = CheckQueue(MIB // 2, 0, lambda: now_s)

    while now_s < 50:
        for request in range(1000):
            queue.note(request % keys, GroupLayout(tmp_path, 1), file.size, lambda: [file])
        await queue.step()
        now_s += 5

    assert 8 * MIB <= sum(hashed) <= mib_max * MIB
    assert file.path.exists(), "a file that was read in several steps is sound"
