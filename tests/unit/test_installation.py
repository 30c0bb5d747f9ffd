"""An installation can be repeated after a failure, and a missing library costs only its feature."""

import datetime
import os
import re
import runpy
import shutil
import ssl
import subprocess
import sys
import zipfile
import zlib

import pytest
from support.suites import ROOT

from quorepo.cluster.peer.certificates import make_authority
from quorepo.cluster.state.database import SQLITE_VERSION_MIN
from quorepo.rpc.cli.doctor import library_checks
from quorepo.storage.markup.cmark_process import unsafe_html
from quorepo.storage.objectformat import ObjectFormat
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


def test_second_install_repairs_a_half_finished_one_and_reports_what_is_missing(tmp_path):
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


def test_markdown_is_not_rendered_if_the_cmarkgfm_library_is_unusable(tmp_path, monkeypatch):
    (tmp_path / "cmarkgfm.py").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert unsafe_html("*a*", 60, 100) is None


def test_standard_zlib_is_used_if_zlib_ng_is_missing(monkeypatch):
    for module in ("zlib_ng", "zlib_ng.zlib_ng"):
        monkeypatch.setitem(sys.modules, module, None)
    assert runpy.run_path(fast_zlib.__file__)["zlib"] is zlib


def doctor_with(modules, folder, monkeypatch):
    """Returns the findings about libraries, where workers get these stand-ins for them."""
    for name, code in modules.items():
        (folder / f"{name}.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder))
    return list(library_checks.check_libraries())


def test_doctor_says_what_each_absent_optional_library_costs(tmp_path, monkeypatch):
    absent = dict.fromkeys(("cmarkgfm", "zlib_ng", "sha1dc"), "raise ImportError")
    found = doctor_with(absent, tmp_path, monkeypatch)
    assert {one.severity for one in found} == {"info"}

    said = " ".join(one.what for one in found)
    assert "show Markdown as plain text, because cmarkgfm" in said
    assert "more CPU, because zlib-ng" in said
    assert "more CPU, because sha1dc" in said


def test_doctor_reports_each_library_that_fails_in_a_worker(tmp_path, monkeypatch):
    monkeypatch.setenv("ONLY_FOR_DOCTOR", "1")
    broken = {
        "nh3": "import os; os.kill(os.getpid(), 9)",
        "pygit2": "import os; os.environ['ONLY_FOR_DOCTOR']",
        "yaml": "raise ImportError('no libyaml')",
        "re2": "raise OSError('optional, but workers catch only ImportError')",
    }
    found = doctor_with(broken, tmp_path, monkeypatch)
    assert [one.what.partition("cannot load ")[2] for one in found if one.severity == "error"] == [
        "nh3 (its import ended Python with status -9)",
        "pygit2 (KeyError: 'ONLY_FOR_DOCTOR')",
        "PyYAML (ImportError: no libyaml)",
        "google-re2 (OSError: optional, but workers catch only ImportError)",
    ]


def test_doctor_loads_every_library_that_the_workers_code_imports():
    source = "\n".join(path.read_text() for path in (ROOT / "storage").rglob("*.py"))
    statements = re.findall(r"(?m)^ *(?:import (\w+)|from (\w+)\S* import )", source)
    imported = {"".join(names) for names in statements}
    imported |= set(re.findall(r'import_module\("(\w+)', source))

    loaded = {module.partition(".")[0] for module in library_checks._PACKAGES}
    loaded.add("pygit2")  # through storage/libgit2.py
    assert imported - sys.stdlib_module_names - {"_typeshed"} == loaded


USE_LIBGIT2 = """
import os, ssl, sys

def settings():
    return ssl.get_default_verify_paths(), dict(os.environ)

# As on a minimal image, where the folder of CAs is missing too.
os.environ["SSL_CERT_DIR"] = os.environ["SSL_CERT_FILE"] + ".d"
before, meanwhile = settings(), []
sys.addaudithook(lambda event, _: event == "import" and meanwhile.append(settings()))

from quorepo.storage.packs.libgit2_sha1 import object_id

assert meanwhile and all(one == before for one in [*meanwhile, settings()])
print(object_id(3, b"").hex())
"""


@pytest.mark.parametrize("kind", ["missing", "empty", "DER"])
def test_libgit2_works_with_an_unusable_ssl_cert_file_and_leaves_that_setting_in_place(
    tmp_path, kind
):
    cas = tmp_path / "cas"
    if kind == "empty":
        cas.touch()
    elif kind == "DER":
        authority = make_authority(datetime.datetime.now(datetime.UTC))
        cas.write_bytes(ssl.PEM_cert_to_DER_cert(authority.certificate_pem.decode()))

    done = subprocess.run(
        [sys.executable, "-c", USE_LIBGIT2],
        env=os.environ | {"SSL_CERT_FILE": str(cas)},
        capture_output=True, text=True,
    )  # fmt: skip
    assert done.stdout == ObjectFormat.SHA1.object_id(b"blob", b"").hex() + "\n", done.stderr
