"""How the released programs are got."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from released.program import Program, Release, is_installed, lock_of, provide

UNKNOWN = Release(version="0.0.0", commit="0" * 40, state_format=1, level=1)


def test_a_clone_without_the_commit_says_how_to_get_it(tmp_path: Path) -> None:
    with pytest.raises(pytest.skip.Exception, match=r"0000000 is not in this clone.*--unshallow"):
        provide(UNKNOWN, tmp_path)


def test_an_interpreter_is_shared_only_where_it_has_what_the_release_needs() -> None:
    assert is_installed("pytest>=8.3,<10")
    assert is_installed("a-package-that-nobody-installed; sys_platform == 'win32'")
    assert not is_installed("pytest<8")
    assert not is_installed("a-package-that-nobody-installed")


def test_the_lock_has_what_the_release_needs(release: Release, released: Program) -> None:
    lock = lock_of(release, released.tree).read_text()
    versions = dict(re.findall(r"^([\w-]+)==(\S+)", lock, re.MULTILINE))
    project = tomllib.loads((released.tree / "pyproject.toml").read_text())["project"]
    for wanted in map(Requirement, project["dependencies"]):
        if wanted.marker is None or wanted.marker.evaluate():
            assert versions[wanted.name.lower()] in wanted.specifier, wanted
