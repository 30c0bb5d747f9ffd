"""Nodes and the CLI on a Python without Linux's constants, MD5, BLAKE2 and UTF-8 streams."""

import json
import os
import subprocess
import sys

import pytest
import yaml
from support.demo import Demo
from support.git import WorkTree

pytestmark = pytest.mark.system

BRANCH = "café-日本-🌱"
# A Python built with old headers lacks these names, and one in FIPS mode refuses these hashes.
SITECUSTOMIZE = """
import fcntl, functools, hashlib, os, signal, socket

for name in (
    "F_OFD_SETLK F_SETPIPE_SZ O_TMPFILE RWF_NOWAIT TCP_USER_TIMEOUT "
    "memfd_create pidfd_open pidfd_send_signal"
).split():
    for module in (fcntl, os, signal, socket):
        vars(module).pop(name, None)

def restricted(real, data=b"", *, usedforsecurity=True):
    if usedforsecurity:
        raise ValueError("unsupported in FIPS mode")
    return real(data)

for name in ("blake2b", "blake2s", "md5"):
    setattr(hashlib, name, functools.partial(restricted, getattr(hashlib, name)))
"""


def test_push_api_and_cli_work_on_a_python_without_md5_blake2_or_utf8_streams(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    demo = Demo(tmp_path / "demo", "--set=workers.fronts=1", nodes=1)
    demo.environment = {"PYTHONPATH": str(tmp_path), "PYTHONIOENCODING": "latin-1"}

    def cli(*arguments):
        access = {"QUOREPO_TOKEN": demo.token, "QUOREPO_ENDPOINT": demo.nodes["n1"].grpc}
        done = subprocess.run(
            [sys.executable, "-m", "quorepo", *arguments],
            env={**os.environ, **demo.environment, **access}, capture_output=True,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    with demo:
        cli("repo", "create", "app")
        work = WorkTree(tmp_path / "work")
        work.commit("first")
        work.git("push", demo.url("n1", "app"), f"HEAD:refs/heads/{BRANCH}")

        assert b"caf\xe9-\\u65e5" in cli("ref", "list", "app")
        assert BRANCH in str(json.loads(cli("ref", "list", "app", "-o", "json")))
        assert BRANCH in str(yaml.safe_load(cli("ref", "list", "app", "-o", "yaml")))


def test_json_logs_are_valid_in_any_locale():
    program = (
        "import logging; from quorepo.storage.processes.logs import configure_logging; "
        f"configure_logging('edge', form='json'); logging.error({BRANCH!a})"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], env={"PYTHONIOENCODING": "latin-1"}, capture_output=True
    )
    assert BRANCH in json.loads(done.stderr).values()
