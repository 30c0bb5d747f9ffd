"""Clients that all use the same at the same time, each in a thread."""

import math
import random
import re
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from quorepo import Client, errors
from support.load.one_order import ABSENT, KINDS, TAKEN, Call, choose
from support.load.owner import Cluster
from support.waiting import eventually


def linearizable(cluster: Cluster) -> Client:
    """Returns a connected client that uses all nodes in turn, and waits through an outage."""
    addresses = [node.grpc for node in cluster.nodes.values()]
    client = Client(addresses, token=cluster.token, timeout_s=120, consistency="linearizable")
    # A client that has never had an answer fails at once if all nodes are down.
    eventually(client.serves, what="a node serves")
    return client


class Rival:
    """One client, in a thread of its own until it has made `count` calls."""

    def __init__(self, client: Client, count: int) -> None:
        """The last thing in the making of one: the calls begin."""
        self.calls: list[Any] = []
        self._client, self._count = client, count
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def works(self) -> bool:
        """Are there calls left to make?"""
        return self._thread.is_alive()

    def finish(self) -> list[Any]:
        """The calls, once all are made; raises what went wrong."""
        self._thread.join()
        self._client.close()
        if self._failure is not None:
            raise self._failure
        return self.calls

    def _run(self) -> None:
        try:
            for number in range(self._count):
                self._call(number)
        except BaseException as error:
            self._failure = error

    def _call(self, number: int) -> None:
        """Makes a call and adds it to `calls`."""
        raise NotImplementedError


class PathRival(Rival):
    """Fights for the same few paths."""

    def __init__(
        self,
        client: Client,
        paths: Sequence[str],
        seed: str,
        count: int,
        kinds: Mapping[str, int] = KINDS,
    ) -> None:
        self._chance = random.Random(seed)
        self._paths, self._seed, self._kinds = paths, seed, kinds
        self._known: list[str] = []
        super().__init__(client, count)

    def _call(self, number: int) -> None:
        text = f"{self._seed} {number}"
        kind, subject, detail = choose(self._chance, self._paths, self._known, text, self._kinds)
        began, heard = time.monotonic(), True
        try:
            answer = self._answer(kind, subject, detail)
        except errors.NotFound:
            answer = ABSENT
        except errors.AlreadyExists:
            answer = TAKEN
        except errors.AppliedBefore as error:  # and the repository went since
            answer = "".join(re.findall(r"with id (\w+)", str(error)))
        except errors.OutcomeUnknown:
            answer, heard = "", False
        except errors.ApiError as error:
            if error.reason != "REPOSITORY_NOT_DELETED":
                raise
            answer = ABSENT
        ended = time.monotonic() if heard else math.inf
        self.calls.append(Call(kind, subject, detail, answer, began, ended))
        if kind in ("create", "delete", "rename", "fork") and answer not in (ABSENT, TAKEN, ""):
            self._known.append(answer)

    def _answer(self, kind: str, subject: str, detail: str) -> str:
        repositories = self._client.repositories
        match kind:
            case "read":
                found = repositories.get(subject)
                return f"{found.repository_id} {found.description}"
            case "create":
                return repositories.create(subject).repository_id
            case "delete":
                return repositories.delete(subject).repository_id
            case "rename":
                return repositories.rename(subject, detail).repository_id
            case "fork":
                return repositories.fork(subject, detail).repository_id
            case "undelete":
                repositories.undelete(subject, detail)
                return "ok"
            case _:
                repositories.update(subject, description=detail)
                return "ok"
