"""Clients: requests with ids, attempts at them on any node, until each has one answer.

Owns: what is asked, and what the askers were told. An unknown outcome is asked again under the
same request id, on any node, alone or in an entry that it shares with other requests; every
answer to one request must be the same.
"""

import dataclasses
import functools
from collections.abc import Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from support.state.state_log import REPOSITORY, command, oid, pack_table, transaction, update

from quorepo.cluster.packs.gate import pack_needs
from quorepo.cluster.raft.interface import Outcome, Proposal
from quorepo.cluster.state.machine.shared_entries import share_entry
from quorepo.internal.v1 import log_pb2
from simulation.events import Violation
from simulation.packs import ahead, make_pack, pack_of

if TYPE_CHECKING:
    from simulation.cluster import Cluster
    from simulation.node import Node


_ATTEMPTS_MAX = 4
REPOSITORIES = [REPOSITORY, "s" * 32]


@dataclasses.dataclass(eq=False)
class Request:
    """What a client wants once, however often it asks."""

    id: bytes
    group: int
    command: log_pb2.Command
    packs: tuple[bytes, ...]  # those that travel ahead of the entry
    attempts: int = 0
    open: int = 0
    planned: int = 0  # attempts that will begin soon
    unknown: bool = False  # some attempt may have been applied
    answer: log_pb2.Result | None = None
    given_up: bool = False

    @property
    def needs_answer(self) -> bool:
        return self.unknown and self.answer is None and not self.given_up


@dataclasses.dataclass(eq=False)
class Attempt:
    """One proposal of a request."""

    request: Request
    number: int
    node: Node
    life: int
    ends_by: float
    verdict: str = ""

    def __str__(self) -> str:
        return f"attempt {self.number} at request {int.from_bytes(self.request.id, 'big')}"


class Clients:
    """All clients of a schedule."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = cluster.rng
        self.requests: list[Request] = []
        self._open: dict[Attempt, None] = {}
        self._packs: list[log_pb2.PackAddition] = []
        self.proposals = 0
        self.settling = False

    # ---- asking

    def request(self, node: Node) -> Request:
        """A new request, first seen by `node`, proposed there."""
        request = self._new(node, self._rng.choice(self._cluster.setting.groups))
        self.attempt(request, node)
        return request

    def _new(self, node: Node, group: int, repository_id: str = "") -> Request:
        """With `repository_id`, it is a transaction of that repository."""
        number = len(self.requests) + 1
        rng, setting = self._rng, self._cluster.setting
        body: log_pb2.ReservePath | log_pb2.Transaction | log_pb2.ReplacePacks
        if group == 0:
            path = f"p{rng.randint(0, 20)}"
            body = log_pb2.ReservePath(path=path, repository_id=f"{number:032}", group=1)
        else:
            body = self._transaction(number, repository_id or rng.choice(REPOSITORIES))
            if setting.packs and rng.random() < 0.3:
                body.packs_added.append(self._pack(number))
            elif setting.packs and not repository_id and rng.random() < setting.replace_odds:
                body = self._replacement(node, number) or body
        return self._request(node, group, body)

    def ask(self, node: Node, body: Any, group: int = 1) -> Request:
        """A command that somebody else has made."""
        request = self._request(node, group, body)
        self.attempt(request, node)
        return request

    def push_again(self, digest: bytes) -> None:
        """A push of a pack that was pushed long ago."""
        if node := self._cluster.some_node():
            body = self._transaction(len(self.requests) + 1, self._rng.choice(REPOSITORIES))
            body.packs_added.append(ahead(pack_of(*self._cluster.packs[digest])))
            self.ask(node, body)

    def _request(self, node: Node, group: int, body: Any) -> Request:
        number = len(self.requests) + 1
        encoded = command(body, number, first_seen_ms=node.clock_ms())
        packs = tuple(need.digest for need in pack_needs(encoded))
        request = Request(encoded.request_id, group, encoded, packs)
        self.requests.append(request)
        self._stage(group, packs, node)
        return request

    def _transaction(self, number: int, repository_id: str) -> log_pb2.Transaction:
        rng, setting = self._rng, self._cluster.setting
        kind = rng.random()
        if kind < 0.5:  # its own ref: a second application would be refused
            change = update(f"refs/heads/own{number}", number)
        elif kind < 0.8:
            change = update(f"refs/heads/shared{rng.randint(0, 5)}", number, any_old=True)
        else:
            change = update(f"refs/heads/shared{rng.randint(0, 5)}", number, old=number - 1)
        result = transaction(change, repository_id=repository_id)
        if setting.payload_bytes_max:
            result.push_options.append("x" * rng.randint(0, setting.payload_bytes_max))
        assert oid(number)
        return result

    def _pack(self, number: int) -> log_pb2.PackAddition:
        """A new one, or one that was pushed a moment ago, to this repository or another."""
        rng, inline_odds = self._rng, self._cluster.setting.inline_odds
        if self._packs and rng.random() < 0.4:
            pack, inline_odds = rng.choice(self._packs[-3:]), inline_odds / 2
        else:
            pack = make_pack(number, rng)
            self._packs.append(pack)
            self._cluster.packs[pack.digest] = (pack.pack, pack.index)
        return pack if rng.random() < inline_odds else ahead(pack)

    def _replacement(self, node: Node, number: int) -> log_pb2.ReplacePacks | None:
        """Consolidation of what a node knows to be in a repository."""
        repository_id = self._rng.choice(REPOSITORIES)
        known = pack_table(node.packs.stores[1])
        packs = [digest for digest, holders in known.items() if repository_id in holders]
        if not packs:
            return None
        added = make_pack(number, self._rng)
        self._cluster.packs[added.digest] = (added.pack, added.index)
        return log_pb2.ReplacePacks(
            repository_id=repository_id,
            object_format=log_pb2.OBJECT_FORMAT_SHA1,
            removed=self._rng.sample(packs, self._rng.randint(1, len(packs))),
            added=[ahead(added)],
        )

    def _stage(self, group: int, packs: Sequence[bytes], node: Node) -> None:
        """The packs go to the nodes before the entry does; some miss them, sometimes the leader."""
        if not packs:
            return
        for other in self._cluster.nodes.values():
            if other is node or (other.life and self._rng.random() < 0.75):
                for digest in packs:
                    other.packs.stage(group, digest)

    def _give_packs(self, request: Request, node: Node) -> None:
        for digest in request.packs:
            node.packs.stage(request.group, digest)

    def attempt(self, request: Request, node: Node) -> None:
        """Proposes it on `node`."""
        assert node.host is not None
        rng, events = self._rng, self._cluster.events
        self.proposals += 1
        # With a tiny window, hundreds of clients that all give up after 2 s would fill the log with
        # retries for ever. A real node bounds its running writes.
        patience_s = min(10.0, max(2.0, len(self._open) / 50))
        timeout_s = patience_s if self.settling else rng.choice((0.02, 0.5, 2.0, 3.0))
        members = [request, *self._company(request, node)]
        rng.shuffle(members)
        attempts = []
        for member in members:
            member.attempts += 1
            member.open += 1
            # Makes attempts different in the log.
            member.command.actor = f"client, attempt {member.attempts}"
            attempts.append(
                Attempt(member, member.attempts, node, node.life, events.now + timeout_s)
            )
        proposed = self._shared(members, node) if len(members) > 1 else request.command
        payload = proposed.SerializeToString(deterministic=True)
        self._cluster.rules.attempts[request.group, payload] = attempts
        self._open.update(dict.fromkeys(attempts))
        future = node.host.propose(request.group, payload, timeout_s)
        for attempt in attempts:
            future.add_done_callback(functools.partial(self._told, attempt, payload))
        node.wake()

    def _company(self, request: Request, node: Node) -> list[Request]:
        """The requests that share the entry of this attempt: new ones, and repeats."""
        rng, repository_id = self._rng, request.command.transaction.repository_id
        if self.settling or not repository_id or rng.random() >= self._cluster.setting.share_odds:
            return []
        repeats = [
            other
            for other in self.requests[-6:]
            if other is not request
            and other.command.transaction.repository_id == repository_id
            and rng.random() < 0.3
        ]
        for other in repeats:
            self._give_packs(other, node)
        new = [self._new(node, request.group, repository_id) for _ in range(rng.randint(1, 2))]
        return repeats + new

    def _shared(self, requests: Sequence[Request], node: Node) -> log_pb2.Command:
        """In schedules with packs, one pack holds the objects of all that have no pack yet."""
        self._cluster.count("shared entries")
        with_packs = self._cluster.setting.packs
        members = [
            (one.command, with_packs and not one.command.transaction.packs_added)
            for one in requests
        ]
        if not any(in_packs for _, in_packs in members):
            return share_entry(members)
        pack = self._pack(len(self.requests))
        if pack.encoding == log_pb2.PACK_ENCODING_FILE:
            self._stage(requests[0].group, [pack.digest], node)
        return share_entry(members, [pack])

    # ---- being told

    def _told(self, attempt: Attempt, payload: bytes, future: Future[Proposal]) -> None:
        try:
            self._verdict(attempt, payload, future.result())
        except Exception as error:  # a future would swallow it
            self._cluster.rules.fail(f"{type(error).__name__}: {error}")

    def _verdict(self, attempt: Attempt, payload: bytes, verdict: Proposal) -> None:
        if attempt not in self._open:
            return  # its node died, the client has gone on
        rules, request = self._cluster.rules, attempt.request
        del self._open[attempt]
        request.open -= 1
        attempt.verdict = verdict.outcome.value
        self._cluster.count(f"{verdict.outcome.name} {verdict.reason}".strip())
        events = self._cluster.events
        events.note(f"{attempt}: {verdict.outcome.name} {verdict.index} {verdict.reason}")
        if verdict.outcome is Outcome.NOT_APPLIED:
            if self.settling and verdict.reason == "packs-missing":
                self._replicate_again(request)
            if (request.group, payload) in rules.committed_attempts:
                raise Violation(f"verdicts: {attempt} was refused, and is committed")
            if not request.unknown and self._rng.random() < 0.5 and not self.settling:
                return  # the client gives up: nothing happened
        elif verdict.outcome is Outcome.UNKNOWN:
            request.unknown = True
        else:
            self._answered(attempt, payload, verdict)
            if self._rng.random() < 0.95:
                return  # else: a confused client asks again
        self.ask_again_later(request)

    def _answered(self, attempt: Attempt, payload: bytes, verdict: Proposal) -> None:
        rules, request = self._cluster.rules, attempt.request
        key = (request.group, verdict.index)
        entry = rules.committed.get(key)
        if entry is None or entry.data != payload or entry.term != verdict.term:
            raise Violation(f"verdicts: {attempt} was acknowledged as {verdict.index}: {entry}")
        if rules.results.get(key) != verdict.result.SerializeToString(deterministic=True):
            raise Violation(f"verdicts: {attempt} got another result than the state gave")
        rules.acknowledged[request.group] = max(rules.acknowledged[request.group], verdict.index)
        answer = rules.answers[key][request.id]
        if answer.rejection.reason == log_pb2.REJECTION_REASON_REQUEST_EXPIRED:
            request.given_up = True  # unknown for ever; only with clocks beyond the window
            return
        if request.answer not in (None, answer) and not rules.may_expire:
            raise Violation(f"exactly once: {attempt} got a second, other answer")
        request.answer = answer

    def _replicate_again(self, request: Request) -> None:
        """As `ProposalDriver` does before the next attempt: the leader holds the packs then. Before
        the end, with links that are cut, that may fail for long."""
        leader = self._cluster.leader(request.group)
        if leader is not None:
            self._give_packs(request, leader)

    def ask_again_later(self, request: Request) -> None:
        if request.attempts < _ATTEMPTS_MAX or self.settling:
            request.planned += 1
            delay_s = self._rng.uniform(0.01, 0.5)
            self._cluster.events.after(delay_s, functools.partial(self._ask_again, request))

    def _ask_again(self, request: Request) -> None:
        request.planned -= 1
        cluster = self._cluster
        # At rest only members: one that was removed does not hear what becomes of it.
        members = cluster.members(request.group) if self.settling else []
        node = self._rng.choice(members) if members else cluster.some_node()
        if node is None or not node.life or (self.settling and request.answer is not None):
            if request.needs_answer:
                self.ask_again_later(request)
            return
        self._give_packs(request, node)
        self.attempt(request, node)

    def node_ended(self, node: Node) -> None:
        """Ends this node's open attempts as unknown."""
        for attempt in [attempt for attempt in self._open if attempt.node is node]:
            del self._open[attempt]
            attempt.request.open -= 1
            attempt.request.unknown = True
            attempt.verdict = "node ended"
            self.ask_again_later(attempt.request)

    # ---- the end

    def settle(self) -> None:
        """From now on every client retries until it has an answer."""
        self.settling = True
        for request in self.requests:
            if request.needs_answer and not request.open:
                self.ask_again_later(request)

    def unanswered(self) -> list[Request]:
        return [r for r in self.requests if r.needs_answer or r.open]

    def unsettled(self) -> list[Request]:
        """What may still come into a log: nothing is at rest before this is empty."""
        return [r for r in self.requests if r.needs_answer or r.open or r.planned]

    def check_deadlines(self) -> None:
        """Every wait ends by its deadline, when the process runs."""
        now = self._cluster.events.now
        for attempt in self._open:
            node = attempt.node
            if attempt.ends_by + 1.0 < now and node.busy_until < now and node.life:
                raise Violation(f"deadlines: {attempt} at {node} never got a verdict")

    def check_answers(self) -> None:
        """Checks that acknowledged requests were applied, and refused requests were not."""
        rules = self._cluster.rules
        for request in self.requests:
            key = (request.group, request.id)
            index = rules.first_index.get(key)
            if request.answer is not None:
                if index is None:
                    raise Violation("durability: an acknowledged request is nowhere")
                first = rules.first_answer(request.group, request.id) or request.answer
                if first != request.answer and not rules.may_expire:
                    raise Violation(f"exactly once: the answer is not the one of entry {index}")
            elif request.open:
                continue  # its answer is on its way (20261124012027)
            elif index is not None and not request.unknown and not request.given_up:
                raise Violation(f"verdicts: a refused request is entry {index}")
