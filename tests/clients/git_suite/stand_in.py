"""What git's tests start in place of `git upload-pack`, `git receive-pack` and `git http-backend`.

The runner (__main__.py) gives the repository to quorepo, and takes it back after a push; between
the two the client talks to quorepo. Where the runner has no place for a repository, git serves it.
Runs without the project's packages: its start is part of every fetch.
"""

import json
import os
import re
import socket
import subprocess
import sys
from typing import Any

# What a client says to a web server, and a web server to a client.
_SAID = ("ACCEPT", "ACCEPT_ENCODING", "CONTENT_ENCODING", "GIT_PROTOCOL", "USER_AGENT")
_TOLD = ("Expires", "Pragma", "Cache-Control", "Content-Encoding", "Content-Type")  # in git's order


def ask(runner: str, **question: str) -> Any:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(runner)
        with connection.makefile("rw") as lines:
            lines.write(json.dumps(question) + "\n")
            lines.flush()
            return json.loads(lines.readline())


def over_a_pipe(runner: str, git: str, service: str, arguments: list[str]) -> int:
    """`arguments` are those that git gave to `service`; gives the exit status."""
    command: list[str] | None = None
    if not any(argument.startswith(("--stateless", "--http", "-h")) for argument in arguments):
        directory = os.path.abspath(arguments[-1])
        command = ask(runner, service=service, directory=directory)
    if command is None:
        os.execv(git, [git, service, *arguments])
    if service == "upload-pack":
        return subprocess.run(command, check=False).returncode
    status, report = push(command)
    ask(runner, pushed=directory)
    sys.stdout.buffer.write(report)
    return status


def push(command: list[str]) -> tuple[int, bytes]:
    """Shows the client the refs, and gives what it is to hear once its push was taken back: git's
    daemon has it end with that."""
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        while length := server.stdout.read(4):
            sys.stdout.buffer.write(length + server.stdout.read(max(0, int(length, 16) - 4)))
            if length == b"0000":
                break
        sys.stdout.buffer.flush()
        report = server.stdout.read()
    return server.returncode, report


def behind_a_web_server(runner: str, git: str) -> int:
    """A CGI program that passes a request on."""
    from http.client import HTTPConnection  # only here: it would slow down the others

    asked = os.environ
    found = re.fullmatch(r"(.+?)(/info/refs|/git-\w+-pack|/bundles/.+)", asked["PATH_TRANSLATED"])
    site = found and ask(runner, site=found[1], question=found[2] + "?" + asked["QUERY_STRING"])
    if not found or not site or "GIT_NAMESPACE" in asked:
        program = f"{git}-http-backend"  # `git http-backend` would start this stand-in again
        os.execv(program, [program])
    headers = {name.replace("_", "-"): asked.get(f"HTTP_{name}") for name in _SAID}
    headers |= {"Authorization": site["authorization"], "Content-Type": asked.get("CONTENT_TYPE")}
    connection = HTTPConnection(site["address"])
    connection.request(
        asked["REQUEST_METHOD"],
        site["target"],
        sys.stdin.buffer.read() or None,
        {name: value for name, value in headers.items() if value},
    )
    answer = connection.getresponse()
    lines = [f"Status: {answer.status} {answer.reason}"]
    lines += [f"{name}: {answer.headers[name]}" for name in _TOLD if name in answer.headers]
    body = answer.read()
    if found[2] == "/git-receive-pack":
        ask(runner, pushed=found[1])
    sys.stdout.buffer.write("\r\n".join([*lines, "", ""]).encode() + body)
    return 0


def main(runner: str, git: str, service: str, *arguments: str) -> int:
    if service == "http-backend":
        return behind_a_web_server(runner, git)
    return over_a_pipe(runner, git, service, list(arguments))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
