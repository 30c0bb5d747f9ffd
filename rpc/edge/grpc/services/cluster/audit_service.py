"""AuditService of quorepo.v1. The node that is asked reads the history and its own files, and
passes the call on to the other nodes, which answer from their files alone."""

import asyncio
import contextlib
import functools

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.rows import NodeRow
from quorepo.rpc.common.option_levels import newest_option, path_at
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.audit.audit_entries import Query
from quorepo.rpc.edge.audit.history_entries import scan_changes
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.cluster.audit_pages import Page
from quorepo.rpc.edge.grpc.services.common.conversions import page_size
from quorepo.rpc.edge.members.peer_channels import PeerChannels, was_forwarded
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.workers.shares import FairSemaphore
from quorepo.v1 import audit_pb2_grpc
from quorepo.v1.audit_pb2 import AuditNode, ListAuditRecordsRequest, ListAuditRecordsResponse

_METHOD = "/quorepo.v1.AuditService/ListAuditRecords"
_PAGE_SIZE = 1000
_PEER_TIMEOUT_S = 10.0
_WAITING_MAX = 64


class AuditService(audit_pb2_grpc.AuditServiceServicer):
    """Lists the audit records of all nodes. See protos/quorepo/v1/audit.proto."""

    def __init__(
        self,
        guard: Guard,
        peers: PeerChannels,
        states: States,
        trail: AuditTrail,
        visible_refs: VisibleRefs,
        node: NodeSection,
    ) -> None:
        self._guard = guard
        self._peers = peers
        self._states = states
        self._trail = trail
        self._visible_refs = visible_refs
        self._node = node
        self._directory = states.reader(GROUP_DIRECTORY)
        self._groups = {GROUP_STORAGE: states.reader(GROUP_STORAGE)}
        # A scan competes with the event loop for the interpreter.
        self._scans = FairSemaphore(1, _WAITING_MAX, "audits wait", extra=0, patience_s=0)

    async def ListAuditRecords(
        self, request: ListAuditRecordsRequest, context: Context
    ) -> ListAuditRecordsResponse:
        """Lists the audit records of a path, even if its repository is gone."""
        identity = caller()
        resource = await self._guard.named(request.path or "/", with_storage=True)
        administers = functools.cache(functools.partial(self._guard.administers, identity))
        if not administers(resource):
            self._guard.require(identity, "admin", resource)
        if request.token_id and not administers(Resource("/")):
            self._guard.require(identity, "admin", Resource("/"))

        hidden = self._visible_refs.hidden_from(identity)
        page = Page(request, administers, hidden)
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE)
        query = Query(
            page.after,
            size,
            resource.path,
            resource.repository_id,
            request.user,
            hidden,
            request.token_id,
        )

        # Changes are in the replicated history, so only the node that the client asked reads them.
        # All other records are in each node's own files.
        is_first = not was_forwarded(context)
        wants_history = is_first and "change" in page.kinds
        wants_files = page.kinds != {"change"}

        async with contextlib.AsyncExitStack() as stack:
            with Phase("wait"):
                await stack.enter_async_context(self._scans.slot(user_served()))
            if wants_history:
                scans = await asyncio.to_thread(scan_changes, self._directory, self._groups, query)
                for scan in scans:
                    page.add(scan, "change")
            if wants_files:
                await self._add_files(page, query)

        if is_first and wants_files:
            nodes = await self._states.in_thread(self._directory.nodes)
            others = [node for node in nodes if node.name != self._node.name]
            await asyncio.gather(*(self._ask(node, page, request, context) for node in others))

        answer = page.answer(size)
        if wants_history:
            # The client must learn if a part of the requested period was trimmed away.
            cut_ms = max(await self._states.in_every_group(lambda state: [group_cut(state)[1]]))
            if cut_ms and cut_ms // 1000 >= request.since.seconds:
                answer.cut_time.FromMilliseconds(cut_ms)
        return answer

    async def _add_files(self, page: Page, query: Query) -> None:
        trail = self._trail
        await trail.write()
        node = AuditNode(name=self._node.name)
        problems = [trail.problem]
        node.answered = node.name not in page.silent
        for name, counter in trail.counters.items():
            if counter.kind in page.kinds:
                try:
                    found = await asyncio.to_thread(counter.files.scan, node.name, query)
                except OSError as error:
                    problems.append(f"its {name} cannot be read: {error.strerror}")
                    continue
                page.add(found.page, counter.kind, node.name)
                if found.oldest_ms is not None:
                    node.kept_since[name].FromMilliseconds(found.oldest_ms)
                problems += [f"audit/{file} has unreadable records" for file in found.unreadable]
        node.problem = "; ".join(filter(None, problems))
        page.nodes.append(node)

    async def _ask(
        self, node: NodeRow, page: Page, request: ListAuditRecordsRequest, context: Context
    ) -> None:
        answer = None
        if node.name not in page.silent:
            timeout_s = time_left_s(context, 2 * _PEER_TIMEOUT_S) / 2  # leaves time to answer
            # An older node must refuse a filter that it does not know.
            method = path_at(_METHOD, newest_option(request)[0])
            answer = await self._peers.forward(
                node.grpc_address, method, request, ListAuditRecordsResponse, context, timeout_s
            )
        page.add_answer(node.name, answer)
