"""The supervisor sacrifices a job before the kernel kills the container."""

import subprocess
import sys

NODE = """
import asyncio, os, subprocess, sys, types

def start(role, mib):
    child = subprocess.Popen([sys.executable, __file__, role, str(mib)], stdin=-1, stdout=-1)
    return child, child.stdout.readline()

async def supervise():
    from quorepo.rpc.node.memory_guard import guard_memory
    edge, large = start("edge", 90)
    free_bytes = lambda: -1 if os.path.exists(f"/proc/{int(large)}") else 1
    guard = asyncio.create_task(guard_memory(types.SimpleNamespace(free_bytes=free_bytes), 2))
    print((await asyncio.to_thread(edge.stdout.read)).decode(), edge.wait())

held = b"x" * (int(sys.argv[2]) << 20)
if sys.argv[1] == "supervisor":
    asyncio.run(supervise())
elif sys.argv[1] == "edge":
    (small, _), (large, _) = start("worker", 40), start("worker", 60)
    print(large.pid, flush=True)
    large.wait(60)
    small.communicate()
    print(large.returncode, small.returncode)
else:
    print(flush=True)
    sys.stdin.read()
"""


def test_only_the_largest_job_is_killed_even_if_the_edge_is_larger(tmp_path):
    script = tmp_path / "node.py"
    script.write_text(NODE)
    said = subprocess.check_output([sys.executable, script, "supervisor", "0"], text=True)
    assert said.split() == ["-9", "0", "0"]
