"""Forming a cluster exactly once, joining one, and coming back with an empty disk.

The founding members are listed in every node's configuration, by name (`peers`) or as a number of
addresses (`expect`). The first of them by name is the founder: once it has heard from *all* others
that they belong to no cluster yet, it writes the founding configuration (the replica ids that it
heard) and the others adopt it. A node whose disk was emptied afterwards has a replica id that
appears in no configuration; it asks the members to be taken in under the new id, as a learner, and
the old id is permanently removed, so a vote cast before the loss can never be cast twice. Without
`rejoin_empty` it waits until an operator asks for it (`quorepo node replace`). A node that joins
asks the same. A node that bootstraps is its own founder.

A later node has the founders' configuration, but is at none of their addresses. It founds nothing,
and a member takes it in because it proves that it has the bootstrap secret.

A file beside the certificates remembers the cluster. If no member with data is left, that file
distinguishes emptied disks from a first start, so that no second cluster is founded over them.
Where that file shares the disk of the data, a record outside does the same (`cluster_record.py`).

The founder waits for all, because a single member that already belongs to a cluster proves that
this is not a first start, and a silent member might be that member.
"""

import asyncio
import dataclasses
import hashlib
import hmac
import logging
import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

import grpc

from quorepo.cluster.disk.identity import (
    NodeIdentity,
)
from quorepo.cluster.members.cluster_record import FIND_THE_CLUSTER, ClusterRecord, FoundingRecord
from quorepo.cluster.members.membership_steps import replica_of
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.authority import read_bootstrap_secret
from quorepo.cluster.peer.clients import PeerAddress, PeerClients, is_of_another_ca
from quorepo.cluster.state.levels import LEVEL
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import ConfigError, FatalError, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.external_calls import STALLED_S, ExternalCall
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_ASK_INTERVAL_S = 0.1
_RECORD_INTERVAL_S = 1.0
_CALL_TIMEOUT_S = 2.0
_CALLERS_MAX = 9

SHARE_ONE_INIT = (
    "all nodes need the same bootstrap secret, but each run of quorepo init makes another. Choose "
    "one machine, a member if the cluster already exists. On each other machine that has never "
    "been a member: stop the node, copy the chosen one's secrets/ over its own, delete its "
    "tls/, and start it again"
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FormationPlan:
    """The settings that say how a node founds or joins its cluster.

    A node founds a cluster with the named `peers`, alone (`bootstrap`), or as one of `expect`
    nodes. Otherwise it joins an existing cluster through `contacts`.
    """

    peer_address: str  # of this node, as others reach it
    peers: Mapping[str, str] = dataclasses.field(default_factory=dict)  # founding members by name
    bootstrap: bool = False  # this node alone begins a cluster
    expect: int = 0  # as many nodes at `contacts` begin one together
    contacts: Sequence[str] = ()  # HOST:PORT of nodes whose names are not known yet
    rejoin_empty: bool = False
    level: int = LEVEL  # of the commands that this program knows
    # Outside the data directory: holds the id of the cluster that this node belongs to.
    marker: Path | None = None
    secret_file: Path | None = None  # the bootstrap secret
    record: ClusterRecord | None = None

    @property
    def digest(self) -> bytes:
        """Hashes the configured number and addresses of the founding nodes, so that nodes can check
        that they agree; empty if no number is configured.
        """
        if not self.expect:
            return b""
        text = "\n".join([str(self.expect), *sorted(self.contacts)])
        return hashlib.sha256(text.encode()).digest()


@dataclasses.dataclass(eq=False, repr=False)
class Formation:
    """Makes a starting node found a cluster, join one, or rejoin after the loss of its disk."""

    identity: NodeIdentity
    data_dir: Path
    plan: FormationPlan
    calls: PeerClients

    def __post_init__(self) -> None:
        self.phase = NodePhase.FORMING
        self._last_logged: object = None
        self._callers: list[PeerAddress] = []
        # Until they answer: only some attempts show the cause, because both sides hang up.
        self._of_another_ca: set[PeerAddress] = set()
        self._read_secret = ExternalCall("cluster.bootstrap_secret_file", self._secret)
        self._former = self._read_marker()
        if self.identity.formed:
            self._refuse_disk_of_another_cluster()
            self._write_marker()  # a crash may have come between the two

    def describe(self) -> peer_pb2.IdentifyResponse:
        """Builds this node's response to the Identify call: its name, replica id and cluster."""
        formed = self.identity.formed
        return peer_pb2.IdentifyResponse(
            node=self.identity.node,
            replica_id=self.identity.replica_id,
            cluster_id=self.identity.cluster_id,
            configuration=self.identity.founding,
            peer_address=self.plan.peer_address,
            level=self.plan.level,
            former_cluster_id="" if formed else self._former,
            founding_digest=b"" if formed else self.plan.digest,
            boot_nonce=self.identity.boot.nonce,
        )

    def remember_caller(self, member_address: str) -> None:
        """Remembers the address of a member that called this node, as another contact for finding
        the cluster.
        """
        caller = PeerAddress("", member_address)
        if member_address and caller not in (*self._callers, *self.configured_peers()):
            self._callers = [*self._callers, caller][-_CALLERS_MAX:]

    async def shares_secret(self, request: peer_pb2.RejoinRequest) -> bool:
        """Returns whether a request to rejoin proves that its sender has this node's bootstrap
        secret.

        Raises Unavailable.
        """
        if not request.secret_proof:
            return False
        secret = await self._read_secret.run(STALLED_S)
        return hmac.compare_digest(request.secret_proof, _proof(secret, request.replica_id))

    def _secret(self) -> bytes:
        """Reads the bootstrap secret. Empty without it, since an operator may delete it once the
        cluster is formed. Blocks."""
        if self.plan.secret_file is None:
            return b""
        try:
            return read_bootstrap_secret(self.plan.secret_file).value
        except ConfigError as error:
            log.debug("cannot read the bootstrap secret", extra=fields(error=str(error)))
            return b""

    async def run(self) -> NodeIdentity:
        """Founds, joins or rejoins a cluster; waits for the other members without a timeout."""
        while not self.identity.formed:
            if self.plan.bootstrap:
                await self._begin({self.identity.node: self.describe()})
                continue
            answers = await self._ask(self.configured_peers())
            heard = {**answers, **await self._ask(self._callers)}
            members = {peer: answer for peer, answer in heard.items() if answer.cluster_id}
            if members:
                await self._adopt_or_rejoin(members, is_later=self._is_later(answers))
            elif founders := self._all_founders(answers):
                await self._begin(founders)
            else:
                await asyncio.sleep(_ASK_INTERVAL_S)
        return self.identity

    def _is_later(self, answers: Mapping[PeerAddress, peer_pb2.IdentifyResponse]) -> bool:
        """Returns whether this node is none of the expected founders, and so must join later.

        The list may name a founder by another address than the founder advertises. That founder
        recognizes its own answer.
        """
        plan, own = self.plan, self.identity.replica_id
        hears_itself = any(answer.replica_id == own for answer in answers.values())
        return bool(plan.expect) and plan.peer_address not in plan.contacts and not hears_itself

    def _all_founders(
        self, answers: Mapping[PeerAddress, peer_pb2.IdentifyResponse]
    ) -> dict[str, peer_pb2.IdentifyResponse]:
        """Returns the founding nodes by name, once all have answered with the same settings.

        Until then, or if this node is no founder, logs why it waits and returns an empty dict.
        """
        silent = sorted(set(self.configured_peers()) - answers.keys())
        by_name = {self.identity.node: self.describe()}
        for peer, answer in answers.items():
            if answer.replica_id == self.identity.replica_id:
                continue  # this node itself, by another of its addresses
            if answer.node in by_name:
                raise FatalError(
                    f"the node at {peer.address} has the name {answer.node!r}, as another node has",
                    unchanged=True,
                    next_step="give each node a node.name of its own",
                    exit_code=FatalError.EXIT_CONFIG,
                )
            by_name[answer.node] = answer

        foreign = [peer.address for peer in silent if peer in self._of_another_ca]
        if foreign and self.plan.expect and not self._former:
            self._log_once(
                f"waiting for members, which have certificates from another CA; {SHARE_ONE_INIT}",
                level=logging.WARNING,
                nodes=",".join(foreign),
            )
            return {}

        if self._is_later(answers):
            self._log_once(
                "waiting for members; "
                "cluster.join does not name this node, so it will not found a cluster",
                address=self.plan.peer_address,
                silent=",".join(peer.address for peer in silent),
            )
            return {}

        if silent or not (self.plan.peers or self.plan.expect):
            self._log_once(
                "waiting for members; if these are gone, name one that runs in cluster.peers or "
                "cluster.join",
                silent=",".join(peer.address for peer in silent),
            )
            return {}

        different = [n for n, a in by_name.items() if a.founding_digest != self.plan.digest]
        if different or (self.plan.expect and len(by_name) != self.plan.expect):
            self._log_once(
                "waiting for members with matching settings: cluster.join and "
                "cluster.bootstrap_expect must be the same on all founding nodes, and include "
                "them all",
                nodes=",".join(sorted(by_name)),
                different=",".join(sorted(different)),
            )
            return {}
        return by_name

    async def _begin(self, founders: Mapping[str, peer_pb2.IdentifyResponse]) -> None:
        """Founds the cluster if this node is the first founder by name and no cluster exists yet.
        Otherwise waits a moment."""
        is_first = self.identity.node == min(founders)
        founding = FoundingRecord(
            str(uuid.uuid4()), frozenset(f.replica_id for f in founders.values())
        )
        if self.plan.record is None:
            self._refuse_to_found_again(founders.values())
        elif allowed := await self._consult(self.plan.record, founding, founders, fill=is_first):
            founding = allowed
        else:
            await asyncio.sleep(_RECORD_INTERVAL_S)
            return
        self.phase = NodePhase.FORMING
        if is_first:
            self._found(founding.cluster_id, founders)
        else:
            self._log_once("waiting for the founder", founder=min(founders))
            await asyncio.sleep(_ASK_INTERVAL_S)

    async def _consult(
        self,
        record: ClusterRecord,
        wanted: FoundingRecord,
        founders: Mapping[str, peer_pb2.IdentifyResponse],
        *,
        fill: bool,
    ) -> FoundingRecord | None:
        """Returns the founding that the external cluster record permits. With None the node stays
        up and waits, since a member may come back.

        A record that names exactly these replicas was left by a founder that died before it
        founded: none of them belongs to a cluster, so that cluster has never stored anything.
        """
        former = max(founder.former_cluster_id for founder in founders.values())
        if not former:
            try:
                found = await record.fill(wanted) if fill else await record.read() or wanted
            except Unavailable as error:
                self.phase = NodePhase.WAITS_FOR_RECORD
                message = "no cluster is founded until its record can be read and written"
                self._log_once(message, level=logging.WARNING, error=str(error))
                return None
            if found.cluster_id and found.replica_ids == wanted.replica_ids:
                return found
            former = found.cluster_id
        self.phase = NodePhase.WAITS_FOR_CLUSTER
        self._log_once(
            "the founders' disks are empty, but a cluster is on record, so no other cluster is "
            f"founded; {FIND_THE_CLUSTER}",
            level=logging.ERROR,
            cluster=former,
        )
        return None

    def _refuse_disk_of_another_cluster(self) -> None:
        """Raises FatalError if the disk and the certificates' marker name different clusters."""
        if self._former and self._former != self.identity.cluster_id:
            raise FatalError(
                f"{self.data_dir} belongs to cluster {self.identity.cluster_id}, but this node "
                f"belongs to cluster {self._former} ({self.plan.marker} says so)",
                unchanged=True,
                next_step="put the right disk in; "
                f"or, to come back as a new replica, {advice_to_empty(needs_majority=True)}; then, "
                f"on another node: quorepo node replace {self.identity.node}",
                exit_code=FatalError.EXIT_CONFIG,
            )

    def _log_once(self, message: str, *, level: int = logging.INFO, **details: str) -> None:
        """Logs a message, unless it repeats the last one."""
        if (message, details) != self._last_logged:
            self._last_logged = (message, details)
            log.log(level, message, extra=fields(**details))

    def _refuse_to_found_again(self, answers: Iterable[peer_pb2.IdentifyResponse]) -> None:
        """Refuses to found a cluster when no node represents the former cluster: that is a loss,
        not a first start."""
        for answer in answers:
            if answer.former_cluster_id:
                raise FatalError(
                    f"the disk of node {answer.node!r} is empty, but it belonged to cluster "
                    f"{answer.former_cluster_id}; refusing to found a new cluster",
                    unchanged=True,
                    next_step="restore the data directory, or join a member that has its disk "
                    "([cluster] join, rejoin_empty = true). To give up everything that was stored, "
                    f"remove the file {self.plan.marker} on every node",
                    exit_code=FatalError.EXIT_CONFIG,
                )

    def configured_peers(self) -> list[PeerAddress]:
        """Returns the addresses of the other nodes that this node's configuration file lists."""
        plan = self.plan
        if plan.peers:
            own = self.identity.node
            return [PeerAddress(n, a) for n, a in sorted(plan.peers.items()) if n != own]
        # The node that listens there is not known yet: any member of the cluster will do.
        return [PeerAddress("", a) for a in plan.contacts if a != plan.peer_address]

    async def _ask(
        self, others: Sequence[PeerAddress]
    ) -> dict[PeerAddress, peer_pb2.IdentifyResponse]:
        request = peer_pb2.IdentifyRequest(
            node=self.identity.node, replica_id=self.identity.replica_id
        )
        results = await asyncio.gather(
            *(self.calls.identify(peer, request, _CALL_TIMEOUT_S) for peer in others),
            return_exceptions=True,
        )
        answers: dict[PeerAddress, peer_pb2.IdentifyResponse] = {}
        for peer, result in zip(others, results, strict=True):
            if isinstance(result, grpc.aio.AioRpcError) and is_of_another_ca(result):
                self._of_another_ca.add(peer)
            if isinstance(result, grpc.RpcError | OSError | TimeoutError):
                continue  # not up yet; asked again
            if isinstance(result, BaseException):
                raise result
            if peer.node and result.node != peer.node:
                raise FatalError(
                    f"cluster.peers says {peer.address} is {peer.node!r}, but it is "
                    f"{result.node!r}",
                    unchanged=True,
                    next_step="correct cluster.peers",
                    exit_code=FatalError.EXIT_CONFIG,
                )
            self._of_another_ca.discard(peer)
            answers[peer] = result
        return answers

    def _found(self, cluster_id: str, members: Mapping[str, peer_pb2.IdentifyResponse]) -> None:
        addresses = {name: answer.peer_address for name, answer in members.items()}
        addresses.update(self.plan.peers)  # what all nodes were told wins
        founding = log_pb2.Configuration(
            replicas=[
                voter(name, members[name].replica_id, addresses[name]) for name in sorted(members)
            ]
        )
        failpoint("formation.before_founding")
        self._join(cluster_id, founding)
        failpoint("formation.after_founding")
        log.info("cluster founded", extra=fields(cluster=self.identity.cluster_id))

    async def _adopt_or_rejoin(
        self, members: Mapping[PeerAddress, peer_pb2.IdentifyResponse], *, is_later: bool
    ) -> None:
        """Joins the existing cluster that `members` belong to, or waits for an operator."""
        # If a member's configuration already has this replica, nobody needs to admit it.
        own = self.identity.replica_id
        for member in members.values():
            if replica_of(member.configuration, own) is not None:
                failpoint("formation.before_adopting")
                self._join(member.cluster_id, member.configuration)
                failpoint("formation.after_adopting")
                log.info("cluster joined", extra=fields(cluster=member.cluster_id))
                return

        plan = self.plan
        proof = self._proof_of_a_new_name(members.values(), is_later=is_later)
        joins_by_contacts = bool(plan.contacts) and not plan.expect and not self._former
        new_here = bool(proof) or joins_by_contacts
        if not (new_here or plan.rejoin_empty or self._asked_for_by(members.values())):
            self._wait_for_an_operator(list(members.values()))
            await asyncio.sleep(_ASK_INTERVAL_S)
            return

        phase = NodePhase.JOINING if new_here else NodePhase.REJOINING
        if self.phase != phase:
            self.phase = phase
            what = "asking to join the cluster" if new_here else "disk is empty, rejoining"
            level = logging.INFO if new_here else logging.WARNING
            log.log(level, what, extra=fields(replica=self.identity.replica_id))

        asked = await self._with_those_they_know(members)
        if proof:  # the proof is sent only to the cluster that was checked for this name
            clusters = {member.cluster_id for member in members.values()}
            asked = {peer: one for peer, one in asked.items() if one.cluster_id in clusters}
        await self._ask_to_be_taken_in(asked, proof)

    def _proof_of_a_new_name(
        self, members: Collection[peer_pb2.IdentifyResponse], *, is_later: bool
    ) -> bytes:
        """Returns the proof for joining by the bootstrap secret; empty if this node must not. With
        a record even a founder may: nobody edits one pod's configuration after a restore or a
        recovery."""
        plan = self.plan
        if not plan.expect or not (is_later or plan.record) or self._former:
            return b""
        if self._has_other_replica(members) or len({one.cluster_id for one in members}) > 1:
            return b""
        return _proof(self._secret(), self.identity.replica_id)

    def _has_other_replica(self, members: Iterable[peer_pb2.IdentifyResponse]) -> bool:
        node, own = self.identity.node, self.identity.replica_id
        lists = (member.members or member.configuration.replicas for member in members)
        return any(r.node == node and r.replica_id != own for replicas in lists for r in replicas)

    def _wait_for_an_operator(self, members: Sequence[peer_pb2.IdentifyResponse]) -> None:
        node = self.identity.node
        if self._has_other_replica(members):
            self.phase = NodePhase.WAITS_FOR_REPLACE
            message = (
                "the disk is empty, but the cluster knows this node under another replica id: this "
                "node waits, and takes part in nothing. Check its mounts, and keep every disk. If "
                "its data is lost and the other nodes have a working majority, on one of them: "
                f"quorepo node replace {node}"
            )
        else:
            self.phase = NodePhase.WAITS_FOR_ADD
            message = (
                "this node is no member of the cluster, and waits; on a member: quorepo node add "
                f"{node} --peer-address {self.plan.peer_address}"
            )
        self._log_once(
            message,
            level=logging.WARNING,
            cluster=",".join(sorted({member.cluster_id for member in members})),
            replica=self.identity.replica_id,
        )

    def _asked_for_by(self, members: Iterable[peer_pb2.IdentifyResponse]) -> set[str]:
        """Returns the ids of the clusters to which an operator has already added this replica."""
        own = self.identity.replica_id
        return {m.cluster_id for m in members if any(r.replica_id == own for r in m.members)}

    async def _ask_to_be_taken_in(
        self, members: Mapping[PeerAddress, peer_pb2.IdentifyResponse], proof: bytes
    ) -> None:
        """Joins the cluster of the member that accepts. After `quorepo cluster recover` there may
        be two: a node of the old one runs on, with its disk."""
        asked_for_by = self._asked_for_by(members.values())
        request = peer_pb2.RejoinRequest(
            node=self.identity.node,
            replica_id=self.identity.replica_id,
            peer_address=self.plan.peer_address,
            level=self.plan.level,
            secret_proof=proof,
            # The members that were heard may be behind, and know no replica of this name yet.
            only_new_name=bool(proof) and not self.plan.rejoin_empty,
        )
        failpoint("formation.before_rejoining")
        reasons = []
        for peer, member in members.items():
            if asked_for_by and member.cluster_id not in asked_for_by:
                continue
            try:
                answer = await self.calls.rejoin(peer, request, 10.0)
            except (grpc.RpcError, OSError, TimeoutError) as error:
                details = error.details() if isinstance(error, grpc.aio.AioRpcError) else error
                reasons.append(f"{peer}: {str(details)[:200]}")
                continue
            if answer.accepted:
                failpoint("formation.after_rejoining")
                self._join(member.cluster_id, member.configuration)
                log.info("cluster rejoined", extra=fields(replica=self.identity.replica_id))
                return
            reasons.append(f"{peer}: {answer.reason}")
        self._log_once("the cluster has not added this node yet", reason=" | ".join(reasons))
        await asyncio.sleep(_ASK_INTERVAL_S)

    async def _with_those_they_know(
        self, members: Mapping[PeerAddress, peer_pb2.IdentifyResponse]
    ) -> dict[PeerAddress, peer_pb2.IdentifyResponse]:
        """The nodes to ask: the configured nodes, and the nodes that they currently know."""
        listed = {peer.address for peer in self.configured_peers()}
        known = []
        for member in members.values():
            for replica in [*member.members, *member.configuration.replicas]:
                if replica.node == self.identity.node or replica.peer_address in listed:
                    continue
                listed.add(replica.peer_address)
                known.append(PeerAddress(replica.node, replica.peer_address))
        answers = await self._ask(known)
        return {**members, **{peer: found for peer, found in answers.items() if found.cluster_id}}

    def _join(self, cluster_id: str, founding: log_pb2.Configuration) -> None:
        joined = self.identity.joined(cluster_id, founding)
        joined.save(self.data_dir)  # durable before anyone may count on it
        self.identity = joined
        failpoint("formation.before_marker")
        self._write_marker()

    def _read_marker(self) -> str:
        if self.plan.marker is None:
            return ""
        try:
            return self.plan.marker.read_text(encoding="utf-8").strip()
        except FileNotFoundError:
            return ""

    def _write_marker(self) -> None:
        marker = self.plan.marker
        if marker is not None and self._former != self.identity.cluster_id:
            self._former = self.identity.cluster_id
            write_durably(marker, f"{self._former}\n".encode())


def _proof(secret: bytes, replica_id: str) -> bytes:
    """Returns the id's HMAC under the bootstrap secret; empty without a secret."""
    return hmac.digest(secret, f"quorepo join 1 {replica_id}".encode(), "sha256") if secret else b""


def voter(node: str, replica_id: str, peer_address: str) -> log_pb2.Replica:
    """Builds the configuration record of a full member, which votes and may lead."""
    return log_pb2.Replica(
        replica_id=replica_id,
        node=node,
        peer_address=peer_address,
        votes=True,
        stores_packs=True,
        may_lead=True,
    )


def remove_node(
    configuration: log_pb2.Configuration, node: str, keep: str
) -> log_pb2.Configuration | None:
    """Returns the configuration without one of `node`'s replicas other than `keep`; None if it has
    no such replica.

    One replica at a time, because a group changes by one replica at a time.
    """
    for replica in configuration.replicas:
        if replica.node == node and replica.replica_id != keep:
            rest = [r for r in configuration.replicas if r.replica_id != replica.replica_id]
            return log_pb2.Configuration(
                replicas=rest,
                removed_replica_ids=[*configuration.removed_replica_ids, replica.replica_id],
            )
    return None
