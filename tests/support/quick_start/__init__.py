"""Gives the nodes of tests the `sitecustomize` of this folder, which shortens their start."""

import os


def with_quick_start(python_path: str) -> str:
    """Returns the PYTHONPATH with this folder at its end, so a test's own `sitecustomize` wins."""
    if "PYTEST_VERSION" not in os.environ:  # a benchmark measures the start that users get
        return python_path
    return os.pathsep.join(filter(None, [python_path, os.path.dirname(__file__)]))
