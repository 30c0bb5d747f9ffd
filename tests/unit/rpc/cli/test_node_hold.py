"""`quorepo node hold` lets a node start only when the file is not there."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


def hold(file: Path) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "quorepo", "node", "hold", str(file)]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)


@pytest.mark.parametrize("is_released", [True, False])
def test_a_hold_succeeds_when_its_file_goes_and_fails_at_sigterm(
    tmp_path: Path, is_released: bool
) -> None:
    (file := tmp_path / "n1").touch()
    with hold(file) as held:
        try:
            assert held.stderr
            assert "this node is held" in held.stderr.readline()
            if is_released:
                file.unlink()
            else:
                held.terminate()
            assert held.wait(30) == (0 if is_released else 130)
        finally:
            held.kill()


def test_a_file_that_cannot_be_looked_at_starts_no_node(tmp_path: Path) -> None:
    (file := tmp_path / "n1").symlink_to(file)
    with hold(file) as held:
        assert "cannot tell whether this node is held" in held.communicate(timeout=30)[1]
    assert held.returncode == 1
