"""docs/api-clients.md, run as it stands with connect-go. The modules come from `make clients`."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.demo import Demo
from support.nodes.manual_pages import chapter
from support.other_clients import ROOT, installed

PINNED = ROOT / "tests/clients/connectgo"
# Without optimization and debug data, which cost a third of the time.
BUILD = "GOGC=400 go build -gcflags='example.com/app/...=-N -l -dwarf=false' -ldflags=-w -o app ."


def modules_of(folder):
    return re.findall(r"^\t(\S+ v\S+)", (folder / "go.mod").read_text(), re.MULTILINE)


def test_the_page_prints_what_it_says(tmp_path):
    modules = installed("connectgo/.complete").parent
    page = chapter("api-clients.md", "Go")
    blocks = dict(re.findall(r"^```(\w+)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE))
    project = tmp_path / "app"
    project.mkdir()
    (project / "main.go").write_text(blocks["go"], encoding="utf-8")

    def run(script, **variables):
        command = ["bash", "-ec", script]
        return subprocess.check_output(
            command, cwd=project, env=os.environ | variables, timeout=800
        )

    run(
        blocks["sh"] + BUILD,
        PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", SOURCE=str(ROOT),
        GOMODCACHE=str(modules), GOPROXY=(modules / "cache/download").as_uri(),
        GOSUMDB="off",  # the download has been checked against go.sum
        GOTOOLCHAIN="local", GOFLAGS="-modcacherw -buildvcs=false",
    )  # fmt: skip
    assert modules_of(project) == modules_of(PINNED)
    with Demo(tmp_path / "demo") as demo:
        nodes = ",".join(node.http for node in demo.nodes.values())
        assert run("./app", NODES=nodes, QUOREPO_TOKEN=demo.token).decode() == blocks["text"]
