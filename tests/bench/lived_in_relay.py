"""The relay of `bench.lived_in`: gives each request to the node and to git, and counts the cost."""

import gzip
import itertools
import resource
import subprocess
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler

from support.git import BARE, ENVIRONMENT
from support.mock_server import MockServer, request_body

from bench.lived_in_state import git_lines, refs_of, run_git
from bench.raw_fetch import WrongAnswer, pack_in, packet

_PORT_OFFSET = 9  # a node does not use the last of its ten ports
# git checks its login with this before a chunked request. It is not counted: it names no protocol,
# so upload-pack would read all refs for it.
_PROBE = b"0000"


@dataclass
class Cost:
    """What one server has spent and sent."""

    cpu_s: float = 0
    bytes: int = 0
    objects: int = 0

    def add(self, answer, cpu_s):
        """Counts an answer of upload-pack, and returns whether it has a pack."""
        self.cpu_s += cpu_s
        self.bytes += len(answer)
        has_pack = packet("packfile") in answer or packet("\1packfile") in answer
        if has_pack:
            self.objects += int.from_bytes(pack_in(answer)[8:12], "big")
        return has_pack


@dataclass
class Run:
    """One run of a row. `requests` are the arguments of each `Relay.ask_both`."""

    ours: Cost = field(default_factory=Cost)
    theirs: Cost = field(default_factory=Cost)
    requests: list = field(default_factory=list)
    git_sent_pack: bool = False  # in the current negotiation

    @property
    def cpu_ratio(self):
        return self.ours.cpu_s / self.theirs.cpu_s if self.theirs.cpu_s else 0

    @property
    def bytes_ratio(self):
        return self.ours.bytes / max(1, self.theirs.bytes)


class Relay(MockServer):
    """An HTTP server for git's client, which gets the node's answers. Use as a context manager."""

    def __init__(self, node):
        super().__init__(("127.0.0.1", node.base_port + _PORT_OFFSET), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.node = node
        self.peer = node.root / "real.git"
        self.run = Run()
        tips = set(refs_of(self.peer).values())
        commits = git_lines(self.peer, "rev-list", "-2000", "HEAD")
        spare = [oid for oid in commits if oid not in tips]
        self._new_pulls = enumerate(itertools.cycle(spare or commits), 10**6)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def begin(self):
        """Starts a run. A new ref first outdates whatever the node has cached about its tips."""
        number, oid = next(self._new_pulls)
        ref = f"refs/pull/{number}/head"
        update = {"name": ref, "new_oid": oid, "any_old": True}
        self.node.api("RefService/UpdateRefs", repository="real", updates=[update])
        run_git(self.peer, "update-ref", ref, oid)
        self.node.target("real").advertisement()
        self.run = Run()
        return self.run

    def ask_both(self, path, body, protocol):
        """Gives a request of upload-pack to both servers, and returns the node's answer."""
        run = self.run
        run.requests.append((path, body, protocol))
        headers = {"Git-Protocol": protocol} if protocol else {}
        if body:
            headers["Content-Type"] = "application/x-git-upload-pack-request"
        answer, cpu_s = self.node.timed(lambda: self.node.http(path, body, headers))

        def ask_git(body):
            peer = self.node.root / path.split("/")[1]
            words = "upload-pack", "--stateless-rpc", *([] if body else ["--advertise-refs"]), "."
            return run.theirs.add(*_timed_git(peer, words, body or b"", protocol))

        # The servers may need different numbers of rounds, but each must send one pack.
        run.git_sent_pack = run.git_sent_pack or ask_git(body)
        if run.ours.add(answer, cpu_s):
            if not run.git_sent_pack:
                ask_git(body.removesuffix(b"0000") + packet("done") + b"0000")
            run.git_sent_pack = False
        return answer

    def compare(self, call, our_view, words, their_view=lambda output: output.decode().split()):
        """Measures a `call` to the node and a git command, whose views of the result must agree."""
        answer, self.run.ours.cpu_s = self.node.timed(call)
        output, self.run.theirs.cpu_s = _timed_git(self.peer, words)
        if isinstance(answer, bytes):
            self.run.ours.bytes = len(answer)
            self.run.theirs.bytes = len(output)
        if our_view(answer) != their_view(output):
            raise WrongAnswer(f"the answer differs from that of git {' '.join(words)}")


def _timed_git(peer, words, stdin=b"", protocol=""):
    """Returns the output and the CPU seconds of a git command."""
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    variables = ENVIRONMENT | BARE | {"GIT_PROTOCOL": protocol}
    done = subprocess.run(
        ["git", *words], cwd=peer, input=stdin, env=variables, capture_output=True, check=False
    )
    assert done.returncode in (0, 1), done.stderr  # 1: grep or merge-base found nothing
    return done.stdout, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self._answer(None, "advertisement")

    def do_POST(self):
        body = request_body(self)
        self._answer(gzip.decompress(body) if self.headers["Content-Encoding"] else body, "result")

    def _answer(self, body, kind):
        protocol = self.headers.get("Git-Protocol", "")
        answer = b"" if body == _PROBE else self.server.ask_both(self.path, body, protocol)
        self.send_response(200)
        self.send_header("Content-Type", f"application/x-git-upload-pack-{kind}")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass
