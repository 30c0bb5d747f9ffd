"""Builds projects that use the API from TypeScript and Go, as the manual says."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from support.nodes.manual_pages import blocks, chapter
from support.other_clients import ROOT, installed

EXAMPLES = ROOT / "deploy/examples"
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
    [(_, install)] = blocks(chapter("clients.md", "TypeScript"))
    (project / "package.json").write_text('{"type": "module"}')
    shutil.copy(EXAMPLES / "typescript/commit.mts", project / "page.ts")
    shutil.copy(EXAMPLES / "typescript/receiver.mts", project / "receiver.ts")
    shutil.copytree(ROOT / "tests/clients/typescript", project, dirs_exist_ok=True)
    run(project, install, SOURCE=str(source), npm_config_offline="true")
    types = f"--skipLibCheck --types node --typeRoots {modules}/@types"
    run(project, f"{modules}/.bin/tsc --strict --module nodenext {types} *.ts")
    return project


def go_example(name, client="connectgo"):
    return (EXAMPLES / client / name).read_text(encoding="utf-8")


def build_go(project, sources, client="connectgo"):
    """Generates the client in a new folder, and builds `app` there."""
    modules = installed(f"{client}/.complete").parent
    project.mkdir()
    for name, text in sources.items():
        (project / name).write_text(text, encoding="utf-8")
    run(
        project, go_example("generate.sh", client) + BUILD,
        PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", SOURCE=str(ROOT),
        GOMODCACHE=str(modules), GOPROXY=(modules / "cache/download").as_uri(),
        GOSUMDB="off",  # the download has been checked against go.sum
        GOTOOLCHAIN="local", GOFLAGS="-modcacherw -buildvcs=false",
    )  # fmt: skip
