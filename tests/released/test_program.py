"""How the released programs are got."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from released.program import Program, Release, is_installed, lock_of, provide

UNKNOWN = Release(version="0.0.0", commit="0" * 40, state_format=1, level=1)


def test_missing_release_commit_skips_the_test_and_suggests_unshallow(tmp_path: Path) -> None:
    with pytest.raises(pytest.skip.Exception, match=r"0000000 is not in this clone.*--unshallow"):
        provide(UNKNOWN, tmp_path)


def test_is_installed_checks_versions_and_platform_markers() -> None:
    assert is_installed("pytest>=8.3,<10")
    assert is_installed("a-package-that-nobody-installed; sys_platform == 'win32'")
    assert not is_installed("pytest<8")
    assert not is_installed("a-package-that-nobody-installed")


def test_lock_file_has_the_dependencies_of_the_release(release: Release, released: Program) -> None:
    lock = lock_of(release, released.tree).read_text()
    versions = dict(re.findall(r"^([\w-]+)==(\S+)", lock, re.MULTILINE))
    project = tomllib.loads((released.tree / "pyproject.toml").read_text())["project"]
    for wanted in map(Requirement, project["dependencies"]):
        if wanted.marker is None or wanted.marker.evaluate():
            assert versions[wanted.name.lower()] in wanted.specifier, wanted
