"""The cost of delivering an event: that of a write with receivers, less that of one without."""

import contextlib
import itertools
import subprocess
import threading
from http.server import BaseHTTPRequestHandler

from support.mock_server import MockServer
from support.waiting import eventually

from bench.raw_fetch import WrongAnswer
from bench.suite.browser import Browser
from bench.suite.costs import usage
from bench.suite.peers import running_etcd, running_gitea
from quorepo.types import RefUpdate

_RECEIVERS = 20
_WATCHED_WRITES = 100
_HOOKED_WRITES = 10
_SECRET = "a secret of the receivers"
_PATIENCE_S = 120


def run(site, recorder):
    site.node.client.repositories.fork("app", "events")
    name = "event stream: one event to one watcher"
    if recorder.wants(name):
        with recorder.attempt(name):
            recorder.add(name, _our_watchers(site), "etcd", _etcd_watchers(site))

    name = "webhook: one delivery"
    if recorder.wants(name):
        with recorder.attempt(name):
            recorder.add(name, _our_webhooks(site), "Gitea", _gitea_webhooks(site))
    site.node.drop("events")


class _Deliveries:
    """Counts what the receivers get."""

    def __init__(self, writes):
        self._writes, self._arrivals = writes, threading.Semaphore(0)

    def arrive(self):
        self._arrivals.release()

    def read(self, events):
        """Counts the events of all writes in a new thread."""

        def count():
            for _ in itertools.islice(events, self._writes + 1):
                self.arrive()

        threading.Thread(target=count, daemon=True).start()

    def measure(self, server, write, subscribe):
        """Returns the ms of one delivery. `write` takes a number that it has not had before."""
        numbers = itertools.count()

        def write_and_wait(receivers):
            write(next(numbers))
            for _ in range(receivers):
                if not self._arrivals.acquire(timeout=_PATIENCE_S):
                    raise WrongAnswer("an event was not delivered")

        def cost_ms(receivers):
            server.settle()
            write_and_wait(receivers)  # warms up
            with usage(server.busy_s) as used:
                for _ in range(self._writes):
                    write_and_wait(receivers)
                server.settle()
            return used.ms

        alone_ms = cost_ms(0)
        subscribe()
        return (cost_ms(_RECEIVERS) - alone_ms) / self._writes / _RECEIVERS


def _mover(site, branch):
    """Returns a write that moves a branch forward by one commit."""
    commits = site.samples.line[: 2 * _WATCHED_WRITES + 2][::-1]

    def move(number):
        update = RefUpdate(f"refs/heads/{branch}", commits[number], None)
        site.node.client.refs.update("events", [update])

    return move


def _our_watchers(site):
    deliveries = _Deliveries(_WATCHED_WRITES)
    with site.node.new_client() as client:

        def subscribe():
            for _ in range(_RECEIVERS):
                deliveries.read(client.events.watch("events"))

        return deliveries.measure(site.node.process, _mover(site, "watched"), subscribe)


def _etcd_watchers(site):
    deliveries = _Deliveries(_WATCHED_WRITES)
    with running_etcd(site.workspace, site.tls) as etcd, contextlib.ExitStack() as watchers:
        etcd.process.calibrate()
        browser = Browser(etcd.url, site.tls.certificate)

        def put(_):
            browser.request("/v3/kv/put", "POST", {"key": "a2V5", "value": "eA=="})  # in Base64

        def subscribe():
            for _ in range(_RECEIVERS):
                watcher = subprocess.Popen([*etcd.etcdctl, "watch", "key"], stdout=subprocess.PIPE)
                watchers.enter_context(watcher)
                watchers.callback(watcher.kill)
                deliveries.read(line for line in watcher.stdout if line == b"PUT\n")
            all_watch = b"watcher_total %d" % _RECEIVERS
            eventually(lambda: all_watch in browser.request("/metrics"), what="etcd's watchers")

        return deliveries.measure(etcd.process, put, subscribe)


@contextlib.contextmanager
def _receivers(deliveries):
    """Yields the URLs of receivers of webhooks, which keep their connections."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(204)
            self.end_headers()
            deliveries.arrive()

        def log_message(self, *_):
            pass

    class Server(MockServer):
        request_queue_size = 2 * _RECEIVERS

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield [f"http://127.0.0.1:{server.server_port}/{n}" for n in range(_RECEIVERS)]
        finally:
            server.shutdown()


def _our_webhooks(site):
    deliveries = _Deliveries(_HOOKED_WRITES)
    with _receivers(deliveries) as urls:

        def subscribe():
            for url in urls:
                site.node.client.webhooks.add("events", url, secret=_SECRET)

        return deliveries.measure(site.node.process, _mover(site, "hooked"), subscribe)


def _gitea_webhooks(site):
    deliveries = _Deliveries(_HOOKED_WRITES)
    with (
        _receivers(deliveries) as urls,
        running_gitea(site.workspace, site.tls) as (gitea, process),
    ):
        gitea.api("POST", "user/repos", name="events", auto_init=True)

        def add_file(number):
            gitea.api("POST", f"repos/bench/events/contents/{number}", content="eA==")

        def subscribe():
            for url in urls:
                config = {"url": url, "content_type": "json", "secret": _SECRET}
                hook = {"type": "gitea", "active": True, "events": ["push"], "config": config}
                gitea.api("POST", "repos/bench/events/hooks", **hook)

        return deliveries.measure(process, add_file, subscribe)
