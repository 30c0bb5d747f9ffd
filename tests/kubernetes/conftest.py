"""The fixtures of this folder."""

import itertools

import pytest

from kubernetes.control_plane import ControlPlane, need_programs

_numbers = itertools.count()


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    """An API server without controllers or nodes: it checks and stores, and nothing runs."""
    need_programs()
    with ControlPlane(tmp_path_factory.mktemp("kubernetes")) as plane:
        yield plane


@pytest.fixture
def namespace(control_plane):
    """A namespace of the level `restricted` that no other test uses."""
    name = f"test-{next(_numbers)}"
    control_plane.make_namespace(name)
    return name
