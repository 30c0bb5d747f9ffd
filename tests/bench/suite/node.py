"""The single node that most rows measure. It serves HTTPS, gRPC with TLS, and SSH."""

import contextlib

import urllib3
from support.demo import free_base_port
from support.waiting import listens

import quorepo
from bench.raw_fetch import WrongAnswer
from bench.suite.browser import Browser
from bench.suite.costs import Side
from bench.suite.processes import running
from bench.suite.programs import QUOREPO
from quorepo.rpc.cli.demo import demo_folder

_PATIENCE_S = 300
_SETTINGS = (
    "storage.consolidate=false",  # the part `growth` measures that
    "imports.allow_private=true",
    "callbacks.allow_private=true",
    "callbacks.allow_http=true",
)
_TLS = '\n[{}.tls]\ncertificate_file = "{}"\nkey_file = "{}"\n'


class Node:
    """Has a `client` and a `process` while it runs. `spares` are two nodes that do not run."""

    def __init__(self, workspace, tls):
        self._workspace, self._certificate = workspace, tls.certificate
        self._stack = contextlib.ExitStack()
        self._idle_share = 0.0
        self.process = self.client = None

        layout = demo_folder.prepare(
            workspace.folder / "demo",
            nodes=1,
            base_port=free_base_port(3),
            overrides=[*_SETTINGS, f"imports.ca_file={tls.certificate}"],
            ssh_key=workspace.public_ssh_key,
        )
        for one in (*layout.nodes, *layout.spares):
            text = one.config.read_text().replace("lfs_over_ssh = false", "")
            one.config.write_text(text + _TLS.format("http", *tls) + _TLS.format("grpc", *tls))

        (self.layout,), self.spares = layout.nodes, layout.spares
        self.token, self.origin = layout.admin_token, f"https://{self.layout.http}"
        self.variables = {
            "QUOREPO_ENDPOINT": self.layout.grpc,
            "QUOREPO_TOKEN": self.token,
            "QUOREPO_CA_FILE": str(tls.certificate),
        }

    def start(self, **variables):
        """Starts the node, or restarts it. `variables` change its configuration."""
        self.stop()
        server = running(self._workspace, "n1", _serve(self.layout), self._is_ready, **variables)
        self.process = self._stack.enter_context(server)
        self.process.idle_share = self._idle_share
        self.client = self._stack.enter_context(self.new_client())

    def stop(self):
        self.process = self.client = None
        self._stack.close()

    def calibrate(self):
        self.process.calibrate()
        self._idle_share = self.process.idle_share

    def running_spare(self, spare):
        """Returns a context in which a spare runs, and waits to be added."""
        return running(self._workspace, spare.name, _serve(spare), lambda: listens(spare.peer))

    def new_client(self):
        return quorepo.Client(
            self.layout.grpc,
            token=self.token,
            ca_file=self._certificate,
            timeout_s=_PATIENCE_S,
            attempt_timeout_s=_PATIENCE_S,
        )

    def url(self, repository):
        return f"https://admin:{self.token}@{self.layout.http}/{repository}.git"

    def ssh_url(self, repository):
        return f"ssh://git@{self.layout.ssh}/{repository}.git"

    def side(self, work):
        """Returns quorepo's side of a row, whose cost is the node's CPU time."""
        return Side("quorepo", work, self.process.busy_s)

    def command(self, *arguments):
        """Runs `quorepo` as the admin, and returns its output."""
        return self._workspace.run(QUOREPO, *arguments, **self.variables)

    def drop(self, repository):
        self.client.repositories.delete(repository)
        self.client.repositories.purge(path=repository)

    def _is_ready(self):
        try:
            Browser(self.origin, self._certificate).request("/readyz")
        except WrongAnswer, urllib3.exceptions.HTTPError:
            return False
        return True


def _serve(layout):
    return [QUOREPO, "serve", "--config", layout.config]
