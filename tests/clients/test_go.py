"""The Go programs of deploy/examples, run as they stand. `make clients` gets the modules."""

import asyncio
import contextlib
import itertools
import re
import time
import urllib.request

from support.api_projects import build_go, go_example, run
from support.demo import Demo
from support.other_clients import ROOT
from support.peer_nodes import Proxy
from support.waiting import eventually

from quorepo.rpc.edge.grpc.transport import grpc_server

IN_USE_BYTES = 10_000  # more than a handshake and a health check


def modules_of(folder):
    return re.findall(r"^\t(\S+ v\S+)", (folder / "go.mod").read_text(), re.MULTILINE)


def built(tmp_path, client):
    project = tmp_path / "app"
    build_go(project, {"main.go": go_example("main.go", client)}, client)
    assert modules_of(project) == modules_of(ROOT / "tests/clients" / client)
    return project


def test_documented_go_example_prints_the_documented_output(tmp_path):
    project = built(tmp_path, "connectgo")
    with Demo(tmp_path / "demo") as demo:
        nodes = ",".join(node.http for node in demo.nodes.values())
        printed = run(project, "./app", NODES=nodes, QUOREPO_TOKEN=demo.token)
        assert printed == go_example("output.txt")


def test_nodes_accept_the_keepalive_pings_of_the_grpc_example():
    (interval_s,) = re.findall(r"\{Time: (\d+) \* time.Second", go_example("main.go", "grpcgo"))
    interval_ms_min = dict(grpc_server._OPTIONS)["grpc.http2.min_ping_interval_without_data_ms"]
    assert int(interval_s) * 1000 > interval_ms_min


def is_ready(node):
    with urllib.request.urlopen(f"{node.http}/readyz", timeout=60) as response:
        return response.status == 200


def serve_grpc_with_tls(demo):
    variables = {
        "QUOREPO_CLUSTER__TLS__CA_KEY_FILE": str(demo.directory / "secrets/ca.key"),
        "QUOREPO_GRPC__TLS__NAMES": '["localhost"]',
    }
    for name in demo.nodes:
        demo.kill(name)
        demo.restart(name, **variables)
    for node in demo.nodes.values():
        eventually(lambda node=node: is_ready(node))


@contextlib.asynccontextmanager
async def behind_links(project, demo):
    """Yields the running example, and the link to each node."""
    async with contextlib.AsyncExitStack() as stack:
        ports = [int(node.grpc.rpartition(":")[2]) for node in demo.nodes.values()]
        links = [Proxy(lambda port=port: port) for port in ports]
        for link in links:
            await link.start()
            stack.push_async_callback(link.close)

        variables = {
            "QUOREPO_ENDPOINT": ",".join(f"localhost:{link.port}" for link in links),
            "QUOREPO_CA_FILE": str(demo.directory / "secrets/ca.pem"),
            "QUOREPO_TOKEN": demo.token,
        }
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
        app = await asyncio.create_subprocess_exec("./app", cwd=project, env=variables, **pipes)
        try:
            yield app, links
        finally:
            if app.returncode is None:
                app.kill()
            await app.communicate()


async def test_grpc_example_fails_over_from_silent_nodes_without_duplicate_writes(tmp_path):
    """A second run of a write would fail, because its repository exists."""
    project = built(tmp_path, "grpcgo")
    paths = (f"team/{number}\n".encode() for number in itertools.count())

    async def create_one(app):
        """Returns how many seconds it took."""
        started = time.monotonic()
        app.stdin.write(path := next(paths))
        assert await app.stdout.readline() == path, await app.stderr.read()
        return time.monotonic() - started

    with Demo(tmp_path / "demo") as demo:
        serve_grpc_with_tls(demo)
        async with behind_links(project, demo) as (app, links), asyncio.timeout(300):
            await create_one(app)
            for link, fault in (links[0], links[0].silent), (links[1], links[1].drops_answers):
                carried = link.forwarded_bytes
                while link.forwarded_bytes < carried + IN_USE_BYTES:
                    await create_one(app)

                fault.set()
                gap_s = max([await create_one(app) for _ in links])
                print(f"the longest call took {gap_s:.1f} s")

            app.stdin.close()
            assert await app.wait() == 0
            assert (await app.stderr.read()).count(b"keepalive") >= 2
