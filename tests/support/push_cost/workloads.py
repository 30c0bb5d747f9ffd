"""The fixed pushes and the merge of packs whose work is counted."""

import asyncio
import tempfile
from pathlib import Path

from dulwich.objects import Blob, Commit, Tree

from quorepo.cluster.state.changes import Changes
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.http.http_server import start_server
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.node.edge_wiring import open_edge
from quorepo.storage.processes.logs import configure_logging
from support.edge import TOKEN, edge_config
from support.push_cost import counters
from support.push_cost.node import CountedCore, GitConnection, run_workers_here
from support.raw_http import commands
from support.repositories import packing

_PUSH_S = 0.05  # the clock's step for each push; so the sums' trust lasts for twenty
_PUSHES_PER_POLL = 8
_CLIENTS = 8
_HANG_S = 600  # of virtual time


class _Branch:
    """A client's branch. Each commit adds a line to its only file."""

    def __init__(self, path, name="main"):
        self.path = path
        self.ref = f"refs/heads/{name}"
        self._text = b""
        self._tip = None

    def next_push(self):
        """Returns the body of the request. As with git, a changed file is a thin delta."""
        old = self._text
        line = f"line at {len(old)} of {self.path} {self.ref}\n".encode()
        self._text = old + line if old else line * 20
        tree = packing.tree(("100644", b"file.txt", packing.object_id(Blob.type_num, self._text)))
        tree_id = packing.object_id(Tree.type_num, tree)
        commit = packing.commit(tree_id, [self._tip] if self._tip else [])

        pack = packing.PackWriter()
        pack.whole(Commit.type_num, commit)
        pack.whole(Tree.type_num, tree)
        if old:
            steps = packing.copy(0, len(old)), packing.insert(line)
            delta = packing.delta(len(old), len(self._text), *steps)
            pack.ref_delta(packing.object_id(Blob.type_num, old), delta)
        else:
            pack.whole(Blob.type_num, self._text)

        old_tip = self._tip or bytes(20)
        self._tip = packing.object_id(Commit.type_num, commit)
        return commands(f"{old_tip.hex()} {self._tip.hex()} {self.ref}") + pack.finish()


def _rounds(branches, at_once):
    """Prepares one push for each item of `branches`, in groups that arrive together."""
    pushes = [(branch, branch.next_push()) for branch in branches]
    return [pushes[start : start + at_once] for start in range(0, len(pushes), at_once)]


class _Site:
    """Drives one edge and its core step by step."""

    def __init__(self, edge, core, server):
        self._edge = edge
        self._core = core
        self._server = server
        [self._merges] = (
            job for job in edge.maintenance.consolidation.jobs() if job.name == "short merges"
        )

    async def push(self, rounds, *, polls=True):
        """Pushes, and does the work that follows: the polls for due merges, and one sync."""
        pushed = 0
        for pushes in rounds:
            await asyncio.gather(*(self._push_one(*push) for push in pushes))
            await asyncio.sleep(_PUSH_S * len(pushes))
            pushed += len(pushes)
            if polls and pushed % _PUSHES_PER_POLL == 0:
                with as_node():
                    await self._merges.step()
        self._core.sync()

    async def _push_one(self, branch, body):
        answer = await GitConnection(self._server).push(branch.path, body)
        assert f"ok {branch.ref}\n".encode() in answer, answer

    async def merge(self):
        """Starts the merge that is due, and returns when it is applied."""
        with as_node():
            await self._merges.step()
        while not self._core.commands[-1].HasField("replace_packs"):
            await asyncio.sleep(_PUSH_S)
        await asyncio.sleep(_PUSH_S)

    async def pack_count(self, path):
        with as_node():
            return len((await self._edge.replica.reads.open(path)).pack_digests)


async def _count(site, packs_max):
    lone = _Branch("team/lone")
    shared = [_Branch("team/shared", f"client-{number}") for number in range(_CLIENTS)]
    many = [_Branch(f"team/app-{number}") for number in range(32)]
    await site.push(_rounds([lone, *shared, *many, lone], 1))

    counts = {}
    for name, rounds in {
        "40 lone pushes": _rounds([lone] * 40, 1),
        "40 pushes to one repository, 8 at a time": _rounds(shared * 5, _CLIENTS),
        "64 pushes to 32 repositories, 8 at a time": _rounds(many * 2, _CLIENTS),
    }.items():
        with counters.counting(counts.setdefault(name, {})):
            await site.push(rounds)

    lacking = packs_max + 1 - await site.pack_count(lone.path)
    await site.push(_rounds([lone] * lacking, 1), polls=False)
    with counters.counting(counts.setdefault(f"a merge of {packs_max + 1} packs", {})):
        await site.merge()
    assert await site.pack_count(lone.path) < packs_max
    return counts


async def count_workloads():
    """Returns the counts by workload, and then by part and measure."""
    configure_logging("edge")
    counters.install()
    run_workers_here()

    # pathlib makes calls for each component of a path, and validation would make this one absolute.
    config = edge_config(Path("data"), workers={"count": 2})
    node = config.node.model_copy(update={"data_dir": Path("data")})
    config = config.model_copy(update={"node": node})

    with tempfile.TemporaryFile() as file:
        changes = Changes(file.fileno())
    core = CountedCore(config.node.data_dir, changes)
    users = FileUsers({"admin": TOKEN}, {})

    async with asyncio.timeout(_HANG_S), open_edge(config, core, users, changes=changes) as edge:
        http = await start_server(edge.git_application(), None)
        counts = await _count(_Site(edge, core, http.server), config.storage.packs_max)
        await http.cleanup()
    await core.close()
    return counts
