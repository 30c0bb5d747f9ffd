"""A time server that puts all clocks ahead for a while, and the admin who sets log time back."""

from quorepo.cluster.state.machine.rewind_records import CLOCKS_AGREE_MS, last_rewind
from quorepo.internal.v1 import log_pb2
from simulation.events import Violation

_JUMPS_MS = (3 * 3_600_000, 15 * 86_400_000, 365 * 86_400_000)


class TimeServer:
    def __init__(self, cluster):
        self._cluster = cluster

    def plan(self):
        """Plans two jumps. The admin also tries while the clocks are still wrong."""
        after, rng = self._cluster.events.after, self._cluster.rng
        for start_s in (rng.uniform(2, 5), rng.uniform(11, 14)):
            after(start_s, lambda: self._set_clocks(rng.choice(_JUMPS_MS)))
            after(start_s + rng.uniform(0.5, 2), lambda: self._set_clocks(0))
            for _ in range(4):
                after(start_s + rng.uniform(1, 5), self._rewind)
                after(start_s + rng.uniform(2, 6), self._retry)

    def check_recovery(self):
        """With correct clocks, the command must bring log time back, and writes must work."""
        cluster = self._cluster
        self._set_clocks(0)
        for _ in range(30):
            self._rewind()
            cluster.events.run(0.5)
            leaders = {group: cluster.leader(group) for group in cluster.groups}
            if all(node and not self._is_ahead(node, group) for group, node in leaders.items()):
                request = cluster.clients.request(leaders[1])
                cluster.events.run(0.5)
                if request.answer is not None:
                    self._retry()
                    return
        raise Violation("liveness: no write works after log time was set back")

    def _set_clocks(self, step_ms):
        self._cluster.count("fault all clocks stepped")
        for node in self._cluster.nodes.values():
            node.step_clock(step_ms)

    def _is_ahead(self, node, group):
        return node.states[group].position.log_time_ms > node.true_ms() + CLOCKS_AGREE_MS

    def _rewind(self):
        cluster = self._cluster
        for group in cluster.groups:
            node = cluster.leader(group) if cluster.healed else cluster.some_node()
            if node and self._is_ahead(node, group):
                number = node.states[group].store.read("reading", last_rewind).number + 1
                body = log_pb2.RewindTime(number=number, to_ms=node.true_ms())
                cluster.clients.ask(node, body, group)

    def _retry(self):
        """Retries old requests, whose answers the jump has dropped."""
        clients = self._cluster.clients
        for request in self._cluster.rng.sample(clients.requests, min(8, len(clients.requests))):
            clients.ask_again_later(request)
