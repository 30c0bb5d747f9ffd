"""A user at the laptop who pushes and reads while machines fail, and notes what was acknowledged.

Each push has its own ref and a commit without a parent. On one branch, the next push would bring a
lost one back.
"""

import contextlib
import http.client
import itertools
import os
import signal
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor, wait

from support.waiting import PATIENCE_S

REPOSITORY = "team/hello"  # the deployment guide creates it, and its work tree `hello`

_SMALL, _LARGE = 500, 1_200_000  # a large pack travels between the nodes outside Raft's messages
_PAUSE_S = 2  # between two rounds, or the user would take all of the guests' CPU
_PUSH = """
    cd hello
    blob=$(head -c {size} /dev/urandom | git hash-object -w --stdin)
    tree=$(printf '100644 blob %s\\tfile\\n' $blob | git mktree)
    commit=$(git commit-tree -m more $tree)
    git push --quiet https://{host}:7420/{repository} $commit:{ref} >&2
    echo $commit {ref}
"""


class User:
    """Knows all acknowledged pushes, as lines of `git show-ref`, and all stale reads."""

    def __init__(self, laptop):
        self._laptop = laptop
        self._numbers = itertools.count(1)
        self._changed = threading.Condition()
        self._acknowledged = []  # (machine, line)
        self._interrupts = set()  # a function for each running request, which ends it
        self.stale_reads = []

    def acknowledged(self):
        return {line for _, line in list(self._acknowledged)}

    def pushes_through(self, machine):
        return sum(through is machine for through, _ in list(self._acknowledged))

    def push(self, machine):
        """Pushes a new ref, and notes it if that is acknowledged."""
        number = next(self._numbers)
        script = _PUSH.format(
            size=_LARGE if number % 10 == 0 else _SMALL,
            host=machine.host,
            repository=REPOSITORY,
            ref=f"refs/heads/{number}-through-{machine}",
        )
        shell = self._laptop.start(
            ["timeout", str(PATIENCE_S), "bash", "-ec", script],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
        )  # fmt: skip
        with self._interrupted_by(lambda: os.killpg(shell.pid, signal.SIGKILL)):
            line, messages = shell.communicate()
        if not line:
            print(f"push {number} through {machine} failed: {' '.join(messages.split())}")
            return

        with self._changed:
            self._acknowledged.append((machine, line.strip()))
            self._changed.notify_all()

    def read(self, machine):
        """Asks a machine for the refs, and returns whether it gave them."""
        try:
            with self.connection(machine) as connection:
                return self.ask(connection)()
        except OSError as error:
            print(f"a read from {machine} failed: {error!r}")
            return False

    @contextlib.contextmanager
    def connection(self, machine):
        trust = ssl.create_default_context(cafile=self._laptop.home / "prod/ca.pem")
        connection = http.client.HTTPConnection(machine.host, 7420)
        connection.sock = tls = trust.wrap_socket(
            self._laptop.socket(), server_hostname=machine.host
        )
        tls.settimeout(PATIENCE_S)
        with (
            contextlib.closing(connection),
            self._interrupted_by(lambda: socket.socket.shutdown(tls, socket.SHUT_RDWR)),
        ):
            tls.connect((machine.address, 7420))
            yield connection

    def ask(self, connection):
        """Sends the query for the refs. Returns a function that waits for them, like `read`."""
        token = (self._laptop.home / "prod/secrets/admin-token").read_text().strip()
        expected = self.acknowledged()
        connection.request(
            "GET",
            f"/{REPOSITORY}/info/refs?service=git-upload-pack",
            headers={"Authorization": f"Bearer {token}"},
        )

        def receive():
            try:
                with connection.getresponse() as answer:
                    text = answer.read().decode()
            except (OSError, http.client.HTTPException) as error:
                print(f"a read from {connection.host} failed: {error!r}")
                return False
            if answer.status != 200 or "ERR " in text:
                print(f"{connection.host} refused a read: {answer.status} {text.strip()}")
                return False

            if missing := [line for line in expected if line not in text]:
                self.stale_reads.append((connection.host, missing))
            return True

        return receive

    def lost_on(self, machine):
        """Clones from a machine, and returns the acknowledged pushes that the clone lacks."""
        expected = self.acknowledged()
        found = self._laptop.run(f"""
            rm -rf {machine}.git
            git clone --quiet --mirror https://{machine.host}:7420/{REPOSITORY} {machine}.git
            git --git-dir {machine}.git fsck --strict
            git --git-dir {machine}.git show-ref
        """)
        return expected - set(found.splitlines())

    @contextlib.contextmanager
    def working(self, machines):
        """Pushes to each machine and reads from each, in the background."""
        is_over = threading.Event()

        def repeat(machine):
            for request in itertools.cycle((self.read, self.push)):
                request(machine)
                if is_over.wait(_PAUSE_S):
                    return

        with ThreadPoolExecutor(len(machines)) as pool:
            rounds = [pool.submit(repeat, machine) for machine in machines]
            try:
                yield
            finally:
                is_over.set()
                self._interrupt(rounds)
        for one in rounds:
            one.result()

    def wait_for_pushes(self, machines, count=2):
        """Returns at the moment when each machine has acknowledged so many more pushes."""
        goals = {machine: self.pushes_through(machine) + count for machine in machines}

        def are_done():
            return all(self.pushes_through(machine) >= goal for machine, goal in goals.items())

        with self._changed:
            assert self._changed.wait_for(are_done, 4 * PATIENCE_S), f"no pushes at {machines}"

    @contextlib.contextmanager
    def _interrupted_by(self, interrupt):
        self._interrupts.add(interrupt)
        try:
            yield
        finally:
            self._interrupts.remove(interrupt)

    def _interrupt(self, rounds):
        """Ends the running requests, because one to a silent machine would take minutes."""
        while wait(rounds, timeout=0.1).not_done:
            for interrupt in list(self._interrupts):
                with contextlib.suppress(OSError):  # it has just ended
                    interrupt()
