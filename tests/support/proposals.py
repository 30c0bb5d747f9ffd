"""Writes for the gate of a `BareEdge`, and the commits that they bring."""

import dataclasses

from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.rpc.edge.writes.transaction_gate import Proposal, Verdict
from quorepo.rpc.edge.writes.transactions import transaction_command
from quorepo.rpc.edge.writes.verification import Target, Verified
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from support.bare_edge import STORAGE
from support.lfs_pointers import oid as lfs_oid
from support.repositories.packing import PackWriter, commit, object_id, tree

ADMIN = Identity("admin")


class Commit:
    """A commit of one file, with the pack of its three objects."""

    def __init__(self, content, *parents):
        root = tree(("100644", b"file", object_id(BLOB, content)))
        body = commit(object_id(TREE, root), [parent.oid for parent in parents])
        self.oid = object_id(COMMIT, body)

        writer = PackWriter()
        for kind, raw in [(COMMIT, body), (TREE, root), (BLOB, content)]:
            writer.whole(kind, raw)
        self.pack = writer.finish()


async def proposed(node, resource, *changes, by=ADMIN, brings=None, marks=(), **fields):
    """Returns a proposal that is verified against the present state.

    `brings` is a `Commit`, or a pack that no check may open. `marks` are fields of `Verified`.
    """
    view = await node.edge.replica.reads.find(resource.path, consistency="local")
    target = Target(resource.path, view, ObjectFormat.SHA1)
    if isinstance(brings, Commit):
        creation = RefChange(b"refs/heads/topic", brings.oid, None)
        verification = node.edge.checks.verifier.begin([creation], print)
        upload = node.edge.replica.states.layout(STORAGE).new_upload()
        verified = await verification.verify_upload(target, upload, held=brings.pack)
        node.worker_jobs.clear()
    else:
        verified = Verified(target, [brings] if brings else [])

    usual = Proposal(
        Origin.new(RequestContext(node.edge.access.guard, by), by.user),
        Reservation(*resource, STORAGE),
        dataclasses.replace(verified, **dict.fromkeys(marks, True)),
        changes,
        atomic=False,
        push_options=(),
        is_begun=False,
        final_path="",
        walks=None,
    )
    return dataclasses.replace(usual, **fields)


def store(node, proposal):
    command = transaction_command(proposal, Verdict(proposal.changes, {}))
    node.apply(STORAGE, transaction=command.transaction)


def add_lfs_file(node, resource, content=b"another"):
    files = [{"oid": lfs_oid(content), "size": len(content)}]
    node.apply(STORAGE, add_lfs_files={"repository_id": resource.repository_id, "files": files})


async def check(node, *arguments, **named):
    return await node.edge.checks.gate.check(await proposed(node, *arguments, **named))


async def refused(node, *arguments, **named):
    """Returns the names of the refused refs."""
    return set((await check(node, *arguments, **named)).refused)
