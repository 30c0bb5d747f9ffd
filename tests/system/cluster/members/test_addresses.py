"""Machines come back at other addresses, all at once: nobody is where the log says."""

import json
import re
from pathlib import Path

import pytest
from support.demo import Demo, free_base_port
from support.git import WorkTree, git
from support.waiting import eventually

pytestmark = pytest.mark.system

PATH = "team/repo"
_FURTHER = 30  # ports, more than a demo of three nodes takes


@pytest.mark.parametrize("known_by", ["peers", "join"])
def test_cluster_reconnects_after_all_addresses_change(
    tmp_path: Path, work: WorkTree, known_by: str
) -> None:
    """By what the operator put into the configurations; each called the old addresses for ever."""
    with Demo(tmp_path / "demo", base_port=free_base_port(6)) as demo:
        _move_all(demo, work, known_by)


def _move_all(demo: Demo, work: WorkTree, known_by: str) -> None:
    work.commit("before")
    work.git("push", "--quiet", demo.url("n1", PATH), "main")
    names = list(demo.nodes)
    for name in names:
        demo.kill(name)
    former = {f"127.0.0.1:{demo.base_port + 10 * n + 3}" for n in range(len(names))}
    for name in names:
        config = demo.directory / "config" / f"{name}.toml"
        text = config.read_text()
        for address in former:
            port = int(address.rpartition(":")[2])
            text = text.replace(address, f"127.0.0.1:{port + _FURTHER}")
        if known_by == "join":
            text = re.sub(r'(?<=[{,]) n\d = ("[^"]*")', r" \1", text)
            text = re.sub(r"peers = \{(.*)\}", r"join = [\1]", text)
        config.write_text(text)
        demo.restart(name, QUOREPO_CLUSTER__TLS__CA_KEY_FILE=str(demo.directory / "secrets/ca.key"))
    eventually(
        lambda: work.head() in git("ls-remote", demo.url("n2", PATH), check=False).stdout,
        timeout_s=60, what="n2 serves",
    )  # fmt: skip

    def peer_addresses() -> set[str]:
        """As a newcomer is told them."""
        told = demo.cli("node", "token", "-o", "json", node="n1")
        return set(json.loads(told.stdout)["join"])

    eventually(lambda: not peer_addresses() & former, timeout_s=60, what="the members are updated")
