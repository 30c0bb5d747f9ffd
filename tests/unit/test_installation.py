"""An installation can be repeated after a failure, and a missing library costs only its feature."""

import os
import runpy
import shutil
import subprocess
import sys
import zipfile
import zlib

import pytest
from support.suites import ROOT

from quorepo.cluster.state.database import SQLITE_VERSION_MIN
from quorepo.rpc.cli.doctor.library_checks import check_libraries
from quorepo.storage.markup.cmark_process import unsafe_html
from quorepo.storage.packs import fast_zlib

OLD_SQLITE = f"sqlite3.sqlite_version_info = (3, {SQLITE_VERSION_MIN[1] - 1}, 9)"


def add_wheel(folder, name):
    with zipfile.ZipFile(folder / f"{name}-1-py3-none-any.whl", "w") as wheel:
        info = f"{name}-1.dist-info"
        wheel.writestr(f"{name}/__init__.py", "")
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", "")


def install(folder, **variables):
    """Installs the package `app` from the wheels in the folder."""
    (folder / "lock").touch()
    pip = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": ".", "PIP_CONFIG_FILE": os.devnull}
    return subprocess.run(
        ["sh", ROOT / "deploy/make_venv.sh", sys.executable, "env", "lock", "app"],
        env={"PATH": os.environ["PATH"], **pip, **variables},
        cwd=folder, capture_output=True, text=True,
    )  # fmt: skip


def add_python(path, patch="pass"):
    """Writes a Python that runs `patch` before the code of `-c`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    first = f"import sqlite3, sys; sys._base_executable = '{path}'; {patch}"
    path.write_text(f'#!/bin/sh\nexec "{sys.executable}" -c "{first}\n$2"\n')
    path.chmod(0o755)


@pytest.fixture
def like_rhel_9(tmp_path):
    """Runs a command on a machine with an old Python, and a new one whose SQLite is old."""
    if os.path.exists("/opt/quorepo-python"):
        pytest.skip("this machine has a Python that is always found")
    programs = tmp_path / "my programs"
    add_python(programs / "python3", "sys.version_info = (3, 9, 18)")
    add_python(programs / "python3.14", OLD_SQLITE)
    for name in ("sh", "make", "cat", "dirname", "find", "sort"):
        (programs / name).symlink_to(shutil.which(name))

    def run(*command):
        variables = {"PATH": str(programs), "HOME": str(tmp_path)}
        return subprocess.run(command, env=variables, cwd=ROOT, capture_output=True, text=True)

    return run


@pytest.mark.parametrize("target", ["demo", "test"])
def test_without_a_suitable_python_make_says_so_before_it_installs(like_rhel_9, tmp_path, target):
    done = like_rhel_9("make", target, f"VENV={tmp_path}/env")
    assert done.returncode != 0
    assert "python3 is Python 3.9" in done.stderr
    assert "python3.14 has SQLite 3.36" in done.stderr
    assert "micromamba create" in done.stderr
    assert not (tmp_path / "env").exists()


@pytest.mark.parametrize("place", ["my programs/python3.15", ".local/quorepo-python/bin/python3"])
def test_a_suitable_python_is_found_unless_the_user_names_another(like_rhel_9, tmp_path, place):
    add_python(tmp_path / place, f"sqlite3.sqlite_version_info = {SQLITE_VERSION_MIN}")
    assert like_rhel_9("sh", "deploy/find_python.sh").stdout == f"{tmp_path / place}\n"

    done = like_rhel_9("make", "demo", f"VENV={tmp_path}/env", "PYTHON=python3")
    assert "python3 is Python 3.9" in done.stderr


def test_an_environment_with_an_unsuitable_python_is_made_again(tmp_path):
    for name in ("setuptools", "cffi", "app"):
        add_wheel(tmp_path, name)
    add_python(tmp_path / "env/bin/python", OLD_SQLITE)
    (tmp_path / "env/pyvenv.cfg").touch()
    done = install(tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "env/bin/python").samefile(sys.executable)


def test_a_missing_venv_package_is_named(tmp_path):
    (tmp_path / "ensurepip.py").write_text("raise ImportError")
    done = install(tmp_path, PYTHONPATH=str(tmp_path))
    assert done.returncode == 1
    assert f"apt install python3.{sys.version_info.minor}-venv" in done.stderr


def test_a_second_attempt_repairs_what_the_first_left_and_names_what_is_missing(tmp_path):
    for name in ("setuptools", "cffi", "cmarkgfm"):  # this cmarkgfm has no parser
        add_wheel(tmp_path, name)
    assert install(tmp_path).returncode == 1
    (half_written,) = tmp_path.glob("env/lib/*/site-packages/cffi/__init__.py")
    half_written.unlink()
    add_wheel(tmp_path, "app")
    done = install(tmp_path)
    assert done.returncode == 0, done.stderr
    assert half_written.exists()
    assert "will show Markdown as plain text" in done.stderr


def test_without_its_parser_markdown_stays_text_and_doctor_says_so(tmp_path, monkeypatch):
    (tmp_path / "cmarkgfm.py").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setitem(sys.modules, "cmarkgfm.cmark", None)
    assert unsafe_html("*a*", 60, 100) is None
    assert "show Markdown as plain text, because cmarkgfm" in next(check_libraries()).what


def test_without_zlib_ng_the_standard_library_serves_and_doctor_says_so(monkeypatch):
    for module in ("zlib_ng", "zlib_ng.zlib_ng"):
        monkeypatch.setitem(sys.modules, module, None)
    assert runpy.run_path(fast_zlib.__file__)["zlib"] is zlib
    assert any("more CPU, because zlib-ng" in one.what for one in check_libraries())
