"""Every listing of both clients gives pages with tokens, and is a generator of rows."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncGenerator, Generator
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
from support.cli import runner
from support.edge import TOKEN
from support.grpc_api import Api, serving_api
from support.lfs_http import add_files_and_locks

import quorepo
from quorepo import errors
from quorepo.types import FileAction, Page, Signature

PATH = "listed/app"
# Each has three rows.
LISTINGS = {
    "blobs.list": (PATH,),
    "commits.files": (PATH,),
    "commits.list": (PATH,),
    "commits.tree": (PATH,),
    "diffs.changes": (PATH, "", "main"),
    "lfs.files": (PATH,),
    "lfs.locks": (PATH,),
    "refs.containing": (PATH, "main"),
    "refs.list": (PATH,),
    "refs.log": (PATH, "main"),
    "repositories.list": ("listed/",),
    "repositories.list_deleted": (),
}


def commit(client: quorepo.Client, path: str, files: int, text: bytes = b"text") -> None:
    actions = [FileAction("write", f"{number}", text) for number in range(files)]
    client.operations.commit_files(
        path, "main", actions, message=text, author=Signature("A", "a@b")
    )


@pytest.fixture(scope="module", autouse=True)
def _rows(api: Api) -> None:
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        client.repositories.create(PATH, default_branch="main")
        for text in (b"1", b"2", b"3"):
            commit(client, PATH, 3, text)
            client.repositories.delete(client.repositories.create("gone").path)
        for name in ("a", "b"):
            client.operations.create_branch(PATH, name, "main")
            client.repositories.create(f"listed/{name}")
    add_files_and_locks(api.under_test, PATH, 3)


def listing(client: Any, name: str) -> Any:
    return attrgetter(name)(client)(*LISTINGS[name], page_size=2)


def test_every_paged_client_method_is_covered_by_a_test(client: quorepo.Client) -> None:
    paged = {
        f"{part}.{name}"
        for part, service in inspect.getmembers(client)
        if not part.startswith("_")
        for name, method in inspect.getmembers(service, inspect.ismethod)
        if "page_size" in inspect.signature(method).parameters
    }
    paged -= {"access.list", "users.list", "users.groups"}  # in test_client_access.py
    paged -= {"rules.list", "callbacks.list"}  # in test_rule_commands.py, test_callback_commands.py
    paged -= {"mirrors.list", "webhooks.list"}  # in tests/edge/mirrors and tests/edge/webhooks
    paged -= {"access.who", "users.expiring"}  # in tests/edge/access
    # Those two are in test_client_imports.py and tests/edge/audit/test_audit.py.
    assert paged == {*LISTINGS, "imports.pages", "audit.pages"}


@pytest.mark.parametrize("name", LISTINGS)
async def test_another_client_can_resume_a_listing_from_its_page_token(
    client: quorepo.Client, endpoint: str, name: str
) -> None:
    first, last = listing(client, name).pages()
    assert (len(first.items), len(last.items), last.next_token) == (2, 1, "")
    rows = [*first.items, *last.items]
    assert list(listing(client, name)) == rows
    assert list(listing(client, name).pages(first.next_token)) == [last]
    async with quorepo.aio.Client(endpoint, token=TOKEN) as other:
        assert [page async for page in listing(other, name).pages(first.next_token)] == [last]
        assert [row async for row in listing(other, name)] == rows
    with pytest.raises(errors.InvalidArgument, match="page_token"):
        next(client.refs.list(PATH, "refs/tags/").pages(first.next_token))


def test_a_listing_is_a_generator(client: quorepo.Client) -> None:
    with contextlib.closing(client.commits.files(PATH)) as files:
        assert isinstance(files, Generator)
        assert isinstance(files, quorepo.Listing)
        assert (next(iter(files)), files.send(None)) == (b"0", b"1")
    assert list(files) == []
    with pytest.raises(KeyError):
        client.commits.files(PATH).throw(KeyError())


async def test_a_listing_is_an_asynchronous_generator(endpoint: str) -> None:
    async with quorepo.aio.Client(endpoint, token=TOKEN) as client:
        async with contextlib.aclosing(client.commits.files(PATH)) as files:
            assert isinstance(files, AsyncGenerator)
            assert await asyncio.create_task(anext(aiter(files))) == b"0"
            assert await files.asend(None) == b"1"
        assert await anext(files, None) is None
        with pytest.raises(KeyError):
            await client.commits.files(PATH).athrow(KeyError())


def test_listing_is_lazy_until_it_is_iterated(client: quorepo.Client, path: str) -> None:
    wrong, early = client.refs.list(path, order="size"), client.refs.list(path)
    client.repositories.create(path)
    assert list(early.pages()) == [Page((), "")]
    with pytest.raises(errors.InvalidArgument):
        next(wrong)


def test_pages_keep_their_size_and_report_truncation(tmp_path: Path) -> None:
    with (
        serving_api(tmp_path / "data", api={"diff_files_max": 210}) as api,
        quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client,
    ):
        client.repositories.create(PATH, default_branch="main")
        commit(client, PATH, 220)
        pages = client.commits.tree(PATH, page_size=100).pages()
        assert [len(page.items) for page in pages] == [100, 100, 20]
        changes = client.diffs.changes(PATH, "", "main", page_size=1000)
        assert next(changes.pages()).truncated_by == "api.diff_files_max"
        for whole in (changes, changes.pages()):
            with pytest.raises(errors.LimitExceeded, match=r"api\.diff_files_max"):
                list(whole)
        run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
        cut = run("diff", PATH, "", "main", "--name-status")
        assert (cut.exit_code, cut.stdout.count("added")) == (1, 210)
        assert "api.diff_files_max" in cut.stderr
