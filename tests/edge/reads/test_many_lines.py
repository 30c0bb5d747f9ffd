"""What is asked about thousands of refs or objects does not hold up the requests of others."""

import threading
from collections.abc import Callable, Mapping
from typing import Any

import pytest
from support.git import WorkTree
from support.grpc_api import Api
from support.raw_http import FETCH_TYPE, packet, request

from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.access import visible_refs
from quorepo.rpc.edge.fetch import fetch_handler
from quorepo.storage.git.protocol.ref_table import RefMap, RefRow, RefTable
from quorepo.storage.objectformat import ObjectFormat


@pytest.mark.parametrize("kind", [RefMap, dict])
def test_visible_refs_are_counted_without_checking_each_ref(
    monkeypatch: pytest.MonkeyPatch, kind: type[Mapping[bytes, bytes]]
) -> None:
    """A list of repositories took a tenth of a second for each with 100,000 refs."""
    folders = (b"a", b"a-b", b"a/b", b"a/b/c", b"a0", b"b")
    names = sorted({b"refs/%b/%d" % (folder, n) for folder in folders for n in range(300)})
    names = sorted([*names, b"refs/b-", b"refs/c"])
    rows: list[RefRow] = [(name, bytes(20), None) for name in names]
    whole: Mapping[bytes, bytes] = (
        RefMap(RefTable.of(rows, ObjectFormat.SHA1))
        if kind is RefMap
        else dict.fromkeys(names, b"")
    )
    looks: list[bytes] = []

    def counted(name: bytes, hidden: tuple[bytes, ...]) -> bool:
        looks.append(name)
        return is_hidden(name, hidden)

    monkeypatch.setattr("quorepo.rpc.edge.access.visible_refs.is_hidden", counted)
    for hidden in (
        (b"refs/a",),
        (b"refs/a/b", b"refs/a", b"refs/a/b"),
        (b"refs/a/b/c", b"refs/c", b"refs/none"),
        (b"refs/b-", b"refs/b", b"refs/a-b"),
    ):
        refs = visible_refs._Refs(whole, hidden)
        count = len(refs)
        assert not looks
        assert count == len(list(refs))
        looks.clear()


def test_the_answer_to_many_haves_is_made_in_a_thread(
    api: Api, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With 190,000 of them it kept the event loop for half a second."""
    first = work.commit("first")
    work.git(
        "push", "--quiet", api.under_test.url(path), f"{work.commit('second')}:refs/heads/main"
    )
    threads: dict[str, str] = {}

    def told(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def tell(*arguments: Any) -> Any:
            threads[name] = threading.current_thread().name
            return function(*arguments)

        return tell

    for name in ("fetch_preamble", "pack_key"):
        monkeypatch.setattr(fetch_handler, name, told(name, getattr(fetch_handler, name)))
    haves = [first, *(f"{number:040x}" for number in range(1500))]
    lines = [f"want {work.head()}", *(f"have {oid}" for oid in haves)]
    body = packet(b"command=fetch") + b"0001" + b"".join(packet(line.encode()) for line in lines)
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    answer = request(api.under_test, "POST", f"/{path}/git-upload-pack", body + b"0000", headers)
    assert f"ACK {first}".encode() in answer.body
    assert b"PACK" in answer.body
    assert set(threads) == {"fetch_preamble", "pack_key"}
    assert all(name.startswith("reads") for name in threads.values()), threads
