"""The lock files pin all that pyproject.toml asks for. After a change there, run `make lock`."""

import re
import tomllib
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support import lowest_versions

ROOT = Path(__file__).resolve().parents[3]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
BACKEND = PYPROJECT["build-system"]["requires"]
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
WANTED = sum(EXTRAS.values(), PYPROJECT["project"]["dependencies"])
PLATFORMS = [
    {"python_version": python, "python_full_version": f"{python}.0", "platform_machine": machine}
    for python in ("3.14", "3.15")
    for machine in ("x86_64", "aarch64")
] + [{"sys_platform": "win32"}, {"sys_platform": "darwin"}]


def lines_of(lock):
    lines = (ROOT / lock).read_text(encoding="utf-8").splitlines()
    return [pin for line in lines if (pin := line.partition("#")[0].strip())]


def applying(requirements, platform):
    """The requirements that hold on the platform; `{}` is this machine."""
    parsed = map(Requirement, requirements)
    return [one for one in parsed if not one.marker or one.marker.evaluate(platform)]


def unsatisfied(requirements, pins, platform):
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in applying(pins, platform)}
    return [
        str(one)
        for one in applying(requirements, platform)
        if (name := canonicalize_name(one.name)) not in versions
        or versions[name] not in one.specifier
    ]


@pytest.mark.parametrize(
    ("lock", "requirements"),
    [("deploy/lock.txt", WANTED), ("tests/lock-lowest.txt", lowest_versions.requirements())],
)
def test_each_dependency_lock_file_satisfies_pyproject_on_every_platform(lock, requirements):
    for platform in PLATFORMS:
        assert unsatisfied(BACKEND + requirements, lines_of(lock), platform) == [], platform


def test_the_lock_pins_the_indirect_dependencies():
    """pip takes the newest version of a package that the constraints do not name."""
    pins = lines_of("deploy/lock.txt")
    names = {pin.name for pin in applying(pins, {})}
    names -= {name for name in ("cmarkgfm", "sha1dc") if not find_spec(name)}  # they are optional
    needed = [need for name in names for need in metadata.requires(name) or []]
    assert needed
    assert unsatisfied(needed, pins, {"extra": ""}) == []


@pytest.mark.parametrize(
    "lock",
    [
        ".ci/tools-lock.txt",
        "deploy/lock.txt",
        "docs/site/lock.txt",
        "tests/lock-lowest.txt",
        "tests/newest.txt",
        "tests/released/lock.txt",
    ],
)
def test_each_dependency_lock_file_has_exact_versions_and_no_registry_url(lock):
    assert [pin for pin in lines_of(lock) if not re.fullmatch(r"[\w-]+==[\w.]+( ; .+)?", pin)] == []
    assert "://" not in (ROOT / lock).read_text(encoding="utf-8")


def test_lock_check_detects_a_missing_pin_and_a_pin_out_of_range():
    pins = ["pyyaml==6.0", "click==7.0", "rich==14.0 ; python_version < '3.12'"]
    wanted = ["PyYAML>=6", "click>=8", "rich", "uvloop"]
    assert unsatisfied(wanted, pins, {"python_version": "3.13"}) == ["click>=8", "rich", "uvloop"]


@pytest.mark.parametrize("system", ["win32", "darwin"])
def test_windows_and_macos_install_none_of_a_nodes_compiled_libraries(system):
    wanted = {one.name for one in applying(WANTED, {"sys_platform": system})}
    assert not wanted & {"uvloop", "cmarkgfm", "google-re2", "pysequoia", "zlib-ng"}
