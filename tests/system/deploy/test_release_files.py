"""`make dist` builds files that work without the checkout. These tests need the package index."""

import json
import re
import sys
import tarfile
import tomllib
import zipfile

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support.demo import Demo
from support.git import clone, git
from support.release_files import IMAGE, run
from support.suites import ROOT

from quorepo import __version__

NAME = f"quorepo-{__version__}"
WHEEL, SDIST = f"{NAME}-py3-none-any.whl", f"{NAME}.tar.gz"
CHART, SBOM = f"{NAME}.tgz", f"{NAME}.cdx.json"

pytestmark = pytest.mark.system


def test_every_file_has_a_checksum(dist):
    files = {WHEEL, SDIST, CHART, SBOM, "constraints.txt"}
    assert {file.name for file in dist.iterdir()} == files | {"SHA256SUMS"}
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=dist).splitlines()
    assert {line.partition(":")[0] for line in checked} == files


def test_no_untracked_file_is_packed(dist):
    with zipfile.ZipFile(dist / WHEEL) as wheel:
        names = wheel.namelist()
    for file in (SDIST, CHART):
        with tarfile.open(dist / file) as archive:
            names += archive.getnames()
    assert f"{NAME}/deploy/systemd/quorepo.service" in names
    assert [name for name in names if "left-over" in name] == []


def test_the_chart_runs_the_given_image_at_this_version(dist):
    manifests = run("helm", "template", "git", CHART, cwd=dist)
    assert set(re.findall(r'image: "(.*)"', manifests)) == {f"{IMAGE}:{__version__}"}


def test_the_sbom_lists_the_runtime_dependencies_at_their_locked_versions(dist):
    sbom = json.loads((dist / SBOM).read_text())
    subject = sbom["metadata"]["component"]
    assert (subject["name"], subject["version"]) == ("quorepo", __version__)
    listed = {canonicalize_name(one["name"]): one["version"] for one in sbom["components"]}
    pins = set((dist / "constraints.txt").read_text().split())
    assert {f"{name}=={version}" for name, version in listed.items()} <= pins
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for direct in map(Requirement, project["dependencies"]):
        if not direct.marker or direct.marker.evaluate():
            assert canonicalize_name(direct.name) in listed
    assert {"cffi", "mcp", "opentelemetry-sdk"} <= listed.keys()  # indirect, and the extras
    assert not {"pip", "pytest", "setuptools"} & listed.keys()


@pytest.mark.parametrize("file", [WHEEL, SDIST], ids=["wheel", "sdist"])
def test_an_installed_release_serves_a_push_and_a_clone(dist, file, work, tmp_path):
    venv = tmp_path / "venv"
    run(sys.executable, "-m", "venv", venv, cwd=tmp_path)
    install = [venv / "bin/pip", "install", "--no-compile", "-c", "constraints.txt"]
    run(*install, "setuptools", "cffi", cwd=dist)
    run(*install, "--no-build-isolation", "--use-pep517", file, cwd=dist)

    demo = Demo(tmp_path / "demo")
    # The installed command replaces the three words `python -m quorepo`.
    script = 'unset PYTHONPATH PYTHONDONTWRITEBYTECODE; cd /; shift 3; exec "$0" "$@"'
    demo.wrapper = ["sh", "-c", script, str(venv / "bin/quorepo")]
    with demo:
        assert demo.nodes["n1"].argv[0].startswith(str(venv))
        oid = work.commit("first")
        work.git("push", demo.url("n1", "team/app"), "main")
        copy = clone(demo.url("n2", "team/app"), tmp_path / "copy")
    assert git("rev-parse", "HEAD", cwd=copy).stdout.strip() == oid
