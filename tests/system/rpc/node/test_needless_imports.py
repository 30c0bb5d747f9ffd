"""Each process starts without the large libraries that it does not need."""

import collections
import re
import subprocess
import sys

import pytest
from support.demo import Demo

pytestmark = pytest.mark.system

# Python runs this in every process that has it on its path, in the workers too.
SITECUSTOMIZE = """
import sys
log = open({log!r}, "a", buffering=1)
command = " ".join(sys.orig_argv)
sys.addaudithook(lambda event, args: event == "import" and log.write(f"{{args[0]}} {{command}}\\n"))
"""
LARGE = {
    *("aiohttp", "asyncssh", "click", "cryptography.x509", "dulwich.client", "dulwich.porcelain"),
    *("dulwich.repo", "grpc", "grpc_channelz", "jwt", "obstore", "prometheus_client", "pydantic"),
    *("opentelemetry", "pygit2", "pysyncobj", "rich", "urllib3", "yaml"),
}
CONFIGURATION = {"pydantic", "cryptography.x509"}
NEEDED = {
    "quorepo serve": CONFIGURATION | {"click"},
    "core_main": CONFIGURATION | {"grpc", "prometheus_client", "pysyncobj"},
    "edge_main": CONFIGURATION | {"grpc", "prometheus_client", "aiohttp", "jwt"},
    "storage.worker": set(),
    "repo list": {"click", "grpc"},
    "quorepo status": {"click", "grpc"},
}


def test_no_process_imports_a_large_library_that_it_does_not_need(tmp_path, work, monkeypatch):
    log = tmp_path / "imports"
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(SITECUSTOMIZE.format(log=str(log)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    with Demo(tmp_path / "demo", nodes=1) as demo:
        work.commit("first")
        work.git("push", "--quiet", demo.url("n1", "app"), "main")
        work.git("clone", "--quiet", demo.url("n1", "app"), str(tmp_path / "clone"))
        monkeypatch.setenv("QUOREPO_ENDPOINT", demo.nodes["n1"].grpc)
        monkeypatch.setenv("QUOREPO_TOKEN", demo.token)
        for words in (["repo", "list"], ["status"]):  # demo.cli would fork after the imports
            subprocess.run([sys.executable, "-m", "quorepo", *words], check=True)
    imported = collections.defaultdict(set)
    for line in log.read_text().splitlines():
        module, _, command = line.partition(" ")
        if process := re.search("|".join(NEEDED), command):
            imported[process[0]].add(module)
    assert {process: modules & LARGE for process, modules in imported.items()} == NEEDED
