"""The instructions that the demo prints once it is ready, with commands to copy and paste."""

import itertools
import os
import shlex
import shutil
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

from quorepo.rpc.cli.demo.demo_folder import DemoLayout, DemoNode

_COMMIT = "-c user.name=demo -c user.email=demo@example.com commit -q --no-gpg-sign --allow-empty"


def guide(
    layout: DemoLayout,
    pids: Sequence[int],
    leader: str,
    seconds: float,
    *,
    added: Collection[str] = (),
    stopped: Sequence[DemoNode] = (),
) -> str:
    """Returns the instructions that the demo prints once its nodes are ready.

    Args:
        leader: The node that leads the storage group now; empty when not known.
        added: The nodes that are or were members; the text does not add them again.
        stopped: The members that the user added in an earlier run and that are not running.
    """
    token = layout.admin_token
    first = layout.nodes[0]
    other = layout.nodes[1 % len(layout.nodes)]
    elsewhere = "from another node" if len(layout.nodes) > 1 else "again"
    urls = "\n".join(
        f"    {node.name}  http://admin:{token}@{node.http}/NAME.git" for node in layout.nodes
    )
    name = _free_name(layout)
    ssh = _over_ssh(first, name) if first.has_ssh else ""
    command = f"{quorepo_command()} --token-file {_shown(layout.token_path)}"
    stays = "its data is removed" if layout.ephemeral else "the data stays"
    kill = _kill_the_leader(layout, pids, leader, command, name)
    return f"""
quorepo demo: {len(layout.nodes)} node(s) ready after {seconds:.1f} s

  Push to and clone from any node; NAME is any path, a push creates it:
{urls}
{_proxy_hint()}
  Push something:
    git init -q -b main {name}
    git -C {name} {_COMMIT} -m "first commit"
    git -C {name} push http://admin:{token}@{first.http}/{name}.git main

  Clone it {elsewhere}:
    git clone http://admin:{token}@{other.http}/{name}.git {name}-from-{other.name}
{ssh}
  Open it in a browser, signed in: http://{first.http}/-/sign-in?demo={layout.link_code}

  Look at the cluster:
    {command} --endpoint {first.grpc} status
{_start_members(stopped, first, command)}{kill}{_add_a_node(layout, command, added)}
  Data, configuration, logs and tokens: {_shown(layout.root)}
  Ctrl-C stops every node; {stays}.
"""


def majority_hint(stopped: Sequence[DemoNode]) -> str:
    """Returns the advice to start stopped nodes, which the demo may need for a majority."""
    lines = "\n".join(f"    {shlex.join(node.argv)} &" for node in stopped)
    return f"""\
quorepo demo: not running: {", ".join(node.name for node in stopped)}
  If these nodes are still members, a majority needs them. Start them in another terminal:
{lines}"""


def _proxy_hint() -> str:
    """Returns advice if the environment makes git send requests for the demo to a proxy."""
    # git ignores HTTP_PROXY in capitals, and `localhost` does not exempt an address.
    proxies = [name for name in ("http_proxy", "all_proxy", "ALL_PROXY") if os.environ.get(name)]
    exempt = os.environ.get("no_proxy", os.environ.get("NO_PROXY", ""))
    if not proxies or exempt == "*" or "127.0.0.1" in map(str.strip, exempt.split(",")):
        return ""
    return f"""
  {proxies[0]} is set. So that git reaches the demo directly, first run:
    export no_proxy={shlex.quote(f"127.0.0.1,{exempt}".rstrip(","))}
"""


def _start_members(stopped: Sequence[DemoNode], asked: DemoNode, command: str) -> str:
    if not stopped:
        return ""
    count = "1 member is" if len(stopped) == 1 else f"{len(stopped)} members are"
    lines = "\n".join(
        f"    {shlex.join(node.argv)} &\n"
        f"    {command} --endpoint {asked.grpc} node wait {node.name}"
        for node in stopped
    )
    return f"""
  {count} not running: {", ".join(node.name for node in stopped)}.
  Start the nodes that you added before you kill a node, or the majority may be lost:
{lines}
"""


def _over_ssh(node: DemoNode, name: str) -> str:
    return f"""
  Over SSH, with your key (the host keys are the same on all nodes):
    git clone ssh://{node.ssh}/{name} {name}-over-ssh
  LFS files still go over HTTP (listen.lfs_over_ssh = false).
"""


def _free_name(layout: DemoLayout) -> str:
    """A name that no folder or repository has yet: the demo's data may come from an earlier run."""
    pushed = len(list(layout.nodes[0].data_dir.glob("groups/*/repositories/*.git")))
    if not pushed and not Path("hello").exists():
        return "hello"
    names = (f"hello{number}" for number in itertools.count(pushed + 1))
    return next(name for name in names if not Path(name).exists())


def _kill_the_leader(
    layout: DemoLayout, pids: Sequence[int], leader: str, command: str, name: str
) -> str:
    names = [node.name for node in layout.nodes]
    if len(names) < 3 or leader not in names:
        return ""
    position = names.index(leader)
    victim = layout.nodes[position]
    survivor: DemoNode = layout.nodes[(position + 1) % len(names)]
    url = f"http://admin:{layout.admin_token}@{survivor.http}/{name}.git"
    return f"""
  Kill the leader ({leader} now) and see it go on:
    kill -9 {pids[position]}
    git -C {name} {_COMMIT} -m "second"
    git -C {name} push {url} main
    {command} --endpoint {survivor.grpc} status

  Bring it back; it catches up by itself:
    {shlex.join(victim.argv)} &
    {command} --endpoint {survivor.grpc} node wait {victim.name}
"""


def _add_a_node(layout: DemoLayout, command: str, added: Collection[str]) -> str:
    spares = [node for node in layout.spares if node.name not in added]
    if not spares:
        return ""
    # Any of them: one may have been killed a moment ago.
    command += "".join(f" --endpoint {node.grpc}" for node in layout.nodes)
    lines = "\n".join(
        f"    {shlex.join(node.argv)} &\n"
        f"    {command} node add {node.name} --peer-address {node.peer} "
        "--wait 60 --yes"
        for node in spares
    )
    return f"""
  Add nodes (the demo neither starts nor stops them: `jobs` lists them, `kill %N` ends one):
{lines}
    {command} node list
"""


def quorepo_command() -> str:
    """Returns the shell command that runs this installation of quorepo."""
    script = Path(sys.executable).parent / "quorepo"
    found = shutil.which("quorepo")
    if found is not None and Path(found) == script:
        return "quorepo"
    if script.exists():
        return _shown(script)
    return f"{shlex.quote(sys.executable)} -P -m quorepo"


def _shown(path: Path) -> str:
    """Quotes a path for the shell, and makes it relative if it is below the working directory."""
    try:
        relative = path.relative_to(Path.cwd())
    except ValueError:
        return shlex.quote(str(path))
    return shlex.quote(str(relative) if relative.parts else ".")
