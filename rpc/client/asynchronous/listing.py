"""Pagination: iterates over a listing's rows, or over its pages with their tokens."""

import dataclasses
from collections.abc import AsyncGenerator, Callable, Iterable
from datetime import UTC
from typing import Any

from google.protobuf.message import Message

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.literals import Consistency
from quorepo.rpc.client.types import Page

# Callers often stop within the short first page. The others are served faster by large pages.
_LATER_PAGE_SIZE = 1000


@dataclasses.dataclass(frozen=True, slots=True)
class PagedCall[Answer: Message, Row]:
    """A paginated method of the API."""

    calls: Calls
    kind: type[Answer]  # gives `rows` its type
    request: Callable[[], Any]  # called for the first page: a listing raises only when it is read
    rows: Callable[[Answer], Iterable[Row]]
    consistency: Consistency | None = None

    async def pages(self, token: str, later_size: int = 0) -> AsyncGenerator[Page[Row]]:
        """Fetches and yields a listing's pages from the page `token` on; pages after the first have
        `later_size` rows, unless the request sets a size.
        """
        request = self.request()
        request.page_token = token
        while True:
            page = await self._page(request)
            yield page
            if not page.next_token:
                break
            request.page_token = page.next_token
            request.page_size = request.page_size or later_size
        if page.truncated_by:  # no other listing is ever truncated
            raise codecs.truncation_error("the list of changed paths", page.truncated_by)

    async def all_rows(self) -> AsyncGenerator[Row]:
        """Yields the rows of all pages."""
        async for page in self.pages("", _LATER_PAGE_SIZE):
            for row in page.items:
                yield row

    async def _page(self, request: Any) -> Page[Row]:
        answer = await self.calls.unary(request, consistency=self.consistency)
        truncated_by = getattr(answer, "truncated_by", "")
        is_cut = hasattr(answer, "cut_time") and answer.HasField("cut_time")
        cut_time = answer.cut_time.ToDatetime(UTC) if is_cut else None
        return Page(tuple(self.rows(answer)), answer.next_page_token, truncated_by, cut_time)


class Listing[Row](AsyncGenerator[Row]):
    """A generator of rows that fetches each page on demand."""

    def __init__(self, call: PagedCall[Any, Row]) -> None:
        self._call = call
        self._rows = call.all_rows()

    def pages(self, token: str | None = None) -> AsyncGenerator[Page[Row]]:
        """Yields the pages, one call each, regardless of the rows already read.

        There is at least one page.

        Args:
            token: `next_token` of a page of a listing with the same arguments, from any client;
                None or empty: from the beginning.

        Raises:
            InvalidArgument: the token belongs to another listing.
        """
        return self._call.pages(token or "")

    async def __anext__(self) -> Row:
        return await self._rows.__anext__()

    async def asend(self, value: None, /) -> Row:
        """Returns the next row, as the generator protocol requires."""
        return await self._rows.asend(value)

    async def athrow(self, *error: Any) -> Row:
        """Raises an exception inside the generator of rows."""
        return await self._rows.athrow(*error)

    async def aclose(self) -> None:
        """Closes the generator of rows, so that no more pages are fetched."""
        await self._rows.aclose()
