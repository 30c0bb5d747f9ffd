"""Builds projects that use the API from TypeScript and Go, as the manual says."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from support.nodes.manual_pages import blocks, chapter
from support.other_clients import ROOT, installed

# Without optimization and debug data, which cost a third of the time.
BUILD = "GOGC=400 go build -gcflags='example.com/app/...=-N -l -dwarf=false' -ldflags=-w -o app ."


def run(project, script, **variables):
    done = subprocess.run(
        ["bash", "-ec", script], cwd=project, env=os.environ | variables,
        capture_output=True, text=True, timeout=800, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def typescript_project(tmp_path_factory):
    modules = installed("typescript/.complete").parent / "node_modules"
    source, project = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("project")
    built = shutil.ignore_patterns("node_modules", "*.tgz")
    for folder in ("protos", "docs"):
        shutil.copytree(ROOT / folder, source / folder, ignore=built)
    (source / "protos/typescript/node_modules").symlink_to(modules)
    # npm needs no registry for these. It removes one that the package does not declare.
    for name in ("@bufbuild/protobuf", "@connectrpc"):
        shutil.copytree(modules / name, project / "node_modules" / name)
    page = (ROOT / "docs/typescript.md").read_text(encoding="utf-8")
    found = re.findall(r"^```\w+\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    install, first, forks, receiver = found
    (project / "package.json").write_text('{"type": "module"}')
    (project / "page.ts").write_text(first + forks, encoding="utf-8")
    (project / "receiver.ts").write_text(receiver, encoding="utf-8")
    shutil.copytree(ROOT / "tests/clients/typescript", project, dirs_exist_ok=True)
    run(project, install, SOURCE=str(source), npm_config_offline="true")
    types = f"--skipLibCheck --types node --typeRoots {modules}/@types"
    run(project, f"{modules}/.bin/tsc --strict --module nodenext {types} *.ts")
    return project


def go_blocks(client="connectgo"):
    connect, grpc = chapter("api-clients.md", "Go").split("### Use several nodes over gRPC")
    return dict(blocks({"connectgo": connect, "grpcgo": grpc}[client]))


def build_go(project, sources, client="connectgo"):
    """Generates the client in a new folder, and builds `app` there."""
    modules = installed(f"{client}/.complete").parent
    project.mkdir()
    for name, text in sources.items():
        (project / name).write_text(text, encoding="utf-8")
    run(
        project, go_blocks(client)["sh"] + BUILD,
        PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", SOURCE=str(ROOT),
        GOMODCACHE=str(modules), GOPROXY=(modules / "cache/download").as_uri(),
        GOSUMDB="off",  # the download has been checked against go.sum
        GOTOOLCHAIN="local", GOFLAGS="-modcacherw -buildvcs=false",
    )  # fmt: skip
