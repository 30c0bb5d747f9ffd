"""A session's reads show at least what it has seen, whichever node is asked, also in pages."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import quorepo
from quorepo.rpc.client.synchronous.transport import Transport
from quorepo.v1 import common_pb2, event_pb2

PATH = "team/app"


class Answers:
    """In place of the network: reads are answered at revision 1.6, the first page has a second."""

    def __init__(self) -> None:
        self.asked: list[common_pb2.Consistency] = []
        self.events: list[event_pb2.Event] = []

    def unary(self, _: Transport, method: Any, request: Any, attempts: Any) -> Any:
        kind = method.response
        self.asked.append(
            common_pb2.Consistency.FromString(request.consistency.SerializeToString())
        )
        following = "" if getattr(request, "page_token", "") else "the second"
        revision = common_pb2.Revision(incarnation=1, counter=6)
        if "next_page_token" not in kind.DESCRIPTOR.fields_by_name:
            return kind(revision=revision)
        return kind(revision=revision, next_page_token=following)

    def stream(self, _: Transport, *arguments: Any, **options: Any) -> Iterator[Any]:
        for event in self.events:
            yield event_pb2.WatchResponse(cursor=b"c", event=event)


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Answers:
    made = Answers()
    monkeypatch.setattr(Transport, "unary", lambda *given, **named: made.unary(*given, **named))
    monkeypatch.setattr(Transport, "stream", lambda *given, **named: made.stream(*given, **named))
    return made


LISTINGS: dict[str, Callable[..., Iterator[Any]]] = {
    "refs": lambda client, **how: client.refs.list(PATH, **how),
    "ref log": lambda client, **how: client.refs.log(PATH, **how),
    "refs containing": lambda client, **how: client.refs.containing(PATH, "main", **how),
    "commits": lambda client, **how: client.commits.list(PATH, **how),
    "tree": lambda client, **how: client.commits.tree(PATH, **how),
    "files": lambda client, **how: client.commits.files(PATH, **how),
    "blobs": lambda client, **how: client.blobs.list(PATH, **how),
    "changes": lambda client, **how: client.diffs.changes(PATH, "a", "b", **how),
}


@pytest.mark.parametrize("listing", LISTINGS)
def test_a_page_is_not_older_than_the_page_before_it(answers: Answers, listing: str) -> None:
    with quorepo.Client("127.0.0.1:1", token="t", consistency="session") as client:
        assert list(LISTINGS[listing](client)) == []
        first, second = answers.asked
        assert first.WhichOneof("level") == "linearizable"
        assert second.at_least == common_pb2.Revision(incarnation=1, counter=6)
        list(LISTINGS[listing](client, consistency="local"))
        assert [asked.WhichOneof("level") for asked in answers.asked[2:]] == ["local"] * 2


def heard(kind: str, path: str, counter: int) -> event_pb2.Event:
    return event_pb2.Event(
        kind=event_pb2.Event.Kind.Value(kind),
        path=path,
        revision=common_pb2.Revision(incarnation=1, counter=counter),
    )


def test_a_read_after_an_event_is_not_older_than_the_event(answers: Answers) -> None:
    answers.events = [
        heard("KIND_REFS_CHANGED", PATH, 9),
        heard("KIND_REFS_CHANGED", "team/other", 9),
        heard("KIND_REPOSITORY_CREATED", PATH, 1),
    ]
    with quorepo.Client("127.0.0.1:1", token="t", consistency="session") as client:
        client.refs.exists(PATH, "HEAD")
        watched = client.events.watch()
        next(watched)
        client.refs.exists(PATH, "HEAD")
        assert answers.asked[-1].at_least.counter == 9
        next(watched)
        client.refs.exists("team/other", "HEAD")
        assert answers.asked[-1].WhichOneof("level") == "linearizable", "it is the first read"
        next(watched)
        client.refs.exists(PATH, "HEAD")
        assert answers.asked[-1].WhichOneof("level") == "linearizable", "another repository"
