"""Uses the installed quorepo as an admin at a laptop does. It needs only quorepo[mcp].

    python tour.py [ENDPOINT ARCHIVE REPOSITORY]

Without arguments it needs no cluster. With them, QUOREPO_TOKEN is an admin's token.
"""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import click
from click.testing import CliRunner

import quorepo
from quorepo.rpc.cli.main import root

COMMAND = [sys.executable, "-m", "quorepo"]
NAME, CONTENT = "仕様.bin", b"\r\n\n\x1a\xff\0"
FOR_NODES = (
    *("demo", "init --bootstrap", "doctor", "certificate renew", "restore --from archive"),
    *("node export out", "node clear-disk-error", "cluster recover", "cluster take-over", "serve"),
)
CONFIG = """
node = {name = "n1", data_dir = "data"}
listen = {http = "[::1]:1", grpc = "[::1]:2", metrics = "[::1]:3", peer = "[::1]:4"}
auth.tokens_file = "tokens.toml"
backup.url = "file:///mnt/backup"
cluster.peers.n1 = "[::1]:4"
cluster.tls = {ca_file = "ca.pem", certificate_file = "n1.pem", key_file = "n1.key"}
"""


def run(words, *more, codes=(0,)):
    result = CliRunner().invoke(root, [*words.split(), *more], catch_exceptions=False)
    assert result.exit_code in codes, (words, result.exit_code, result.output)
    return result.output


def piped(words, *more, given=b""):
    return subprocess.check_output([*COMMAND, *words.split(), *more], input=given)


def mcp(method, **params):
    client = {"name": "tour", "version": "1"}
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*COMMAND, "mcp", "--read-only"], encoding="utf-8", **pipes) as server:
        for message in (
            {"id": 1, "method": "initialize", "params": hello},
            {"method": "notifications/initialized"},
            {"id": 2, "method": method, "params": params},
        ):
            line = json.dumps({"jsonrpc": "2.0", **message}, ensure_ascii=False)
            print(line, file=server.stdin, flush=True)
            if "id" in message:
                answer = json.loads(server.stdout.readline())
    assert server.returncode == 0
    return str(answer["result"])


def load_all(command):
    context = click.Context(command)
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        load_all(command.get_command(context, name))


def locally(endpoint):
    load_all(root)
    assert quorepo.__version__ in run("version")
    token = os.environ.pop("QUOREPO_TOKEN", "unused")
    Path("鍵").write_text(f"{token}\n", "utf-16")  # as PowerShell's `>` does
    run("context add prod --use --token-file 鍵 --endpoint", endpoint)
    listed = piped("context list")
    assert "鍵" in listed.decode()
    assert b"\r" not in listed
    Path("node.toml").write_text(CONFIG)
    os.environ["QUOREPO_CONFIG"] = "node.toml"
    run("config validate")
    assert "workers" in run("config show")
    for words in FOR_NODES:
        (line,) = run(words, codes=[78 if words == "serve" else 2]).splitlines()
        assert "Linux only" in line
    del os.environ["QUOREPO_CONFIG"]


async def read_with_asyncio(endpoint, path):
    async with quorepo.aio.Client(endpoint, token_file="鍵") as client:
        return await client.refs.get(path, "refs/heads/main")


def with_a_cluster(endpoint, archive, archived):
    path, source = f"{archived}-restored", ("--from", archive, "--scratch", ".")
    run("backup list", *source)
    run("backup verify --all", *source)
    run(f"restore --repository {archived} --as {path} --yes", *source)
    assert not list(Path().glob("quorepo-scratch-*"))
    piped(
        f"file put {path} {NAME} - --branch main --message add --author",
        "Ada <ada@example.org>",
        given=CONTENT,
    )
    assert piped(f"file get {path} {NAME}") == CONTENT
    assert NAME in mcp("tools/call", name="list_files", arguments={"repository": path})
    assert asyncio.run(read_with_asyncio(endpoint, path)).oid in run(f"log {path} -o json")
    for words in ("status", "cluster health"):
        assert "n1" in run(words, "-o", "json", codes=[0, 3, 6])  # a fake core has no leader
    run("cluster debug-bundle --file bundle.tar.gz")
    assert Path("bundle.tar.gz").stat().st_size


def without_a_cluster():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        locally(f"127.0.0.1:{silent.getsockname()[1]}")
        run("repo list --timeout 1", codes=[3])
        assert "list_files" in mcp("tools/list")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as home, contextlib.chdir(home):
        os.environ["XDG_CONFIG_HOME"] = str(Path(home, "config"))
        if arguments := sys.argv[1:]:
            locally(arguments[0])
            with_a_cluster(*arguments)
        else:
            without_a_cluster()
