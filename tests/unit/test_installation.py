"""An installation can be repeated after a failure, and a missing library costs only its feature."""

import os
import runpy
import subprocess
import sys
import zipfile
import zlib

from support.suites import ROOT

from quorepo.rpc.cli.doctor.library_checks import check_libraries
from quorepo.storage.markup.cmark_process import unsafe_html
from quorepo.storage.packs import fast_zlib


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


def test_a_missing_venv_package_is_named(tmp_path):
    (tmp_path / "ensurepip.py").write_text("raise ImportError")
    done = install(tmp_path, PYTHONPATH=str(tmp_path))
    assert done.returncode == 1
    assert "apt install python3-venv" in done.stderr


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
