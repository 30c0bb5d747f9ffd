"""How the released programs are got."""

from __future__ import annotations

from pathlib import Path

import pytest

from released.program import Release, is_installed, provide

UNKNOWN = Release(version="0.0.0", commit="0" * 40, state_format=1, level=1)


def test_a_clone_without_the_commit_says_how_to_get_it(tmp_path: Path) -> None:
    with pytest.raises(pytest.skip.Exception, match=r"0000000 is not in this clone.*--unshallow"):
        provide(UNKNOWN, tmp_path)


def test_an_interpreter_is_shared_only_where_it_has_what_the_release_needs() -> None:
    assert is_installed("pytest>=8.3,<10")
    assert not is_installed("pytest<8")
    assert not is_installed("a-package-that-nobody-installed")
