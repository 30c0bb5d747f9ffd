"""docs/api-clients.md, run as it stands with connect-go. The modules come from `make clients`."""

import re

from support.api_projects import build_go, go_blocks, run
from support.demo import Demo
from support.other_clients import ROOT

PINNED = ROOT / "tests/clients/connectgo"


def modules_of(folder):
    return re.findall(r"^\t(\S+ v\S+)", (folder / "go.mod").read_text(), re.MULTILINE)


def test_the_page_prints_what_it_says(tmp_path):
    project = tmp_path / "app"
    blocks = go_blocks()
    build_go(project, {"main.go": blocks["go"]})
    assert modules_of(project) == modules_of(PINNED)
    with Demo(tmp_path / "demo") as demo:
        nodes = ",".join(node.http for node in demo.nodes.values())
        assert run(project, "./app", NODES=nodes, QUOREPO_TOKEN=demo.token) == blocks["text"]
