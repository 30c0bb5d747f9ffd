"""An error of the file system never passes for an absence."""

import errno

import pytest

from quorepo.storage.disk.presence import exists, is_dir, is_file, matching


def test_files_folders_and_absent_paths_are_told_apart(tmp_path):
    file = tmp_path / "file"
    file.touch()

    def answers(path):
        return exists(path), is_dir(path), is_file(path)

    assert answers(file) == (True, False, True)
    assert answers(str(tmp_path)) == (True, True, False)
    assert answers(tmp_path / "none") == answers(file / "below") == (False, False, False)
    assert not exists(tmp_path / "none", on_error=True)


@pytest.mark.parametrize("check", [exists, is_dir, is_file])
def test_stat_error_is_raised_unless_on_error_is_given(tmp_path, check):
    bad = tmp_path / "bad"
    bad.symlink_to("bad")

    with pytest.raises(OSError, match="bad") as raised:
        check(bad)
    assert raised.value.errno == errno.ELOOP
    assert check(bad, on_error=True) is True
    assert check(bad, on_error=False) is False


def test_path_matching_agrees_with_glob_but_raises_on_an_unreadable_folder(tmp_path):
    for name in ("b/x.git", "a/y.git", "a/.z.git", "a/other"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "file").touch()

    for pattern in ("*", "*/*.git", "a/other", "none/*", "[ab]/?.git"):
        assert matching(tmp_path, pattern) == sorted(tmp_path.glob(pattern))
    assert matching(tmp_path / "none", "*") == []

    (tmp_path / "bad").symlink_to("bad")
    with pytest.raises(OSError, match="bad"):
        matching(tmp_path, "*/*.git")
    assert matching(tmp_path, "*/x.git", on_error=()) == [tmp_path / "b/x.git"]
