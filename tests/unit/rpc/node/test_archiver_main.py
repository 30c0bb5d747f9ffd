"""The archiver starts before its core, and does not go on without one of its threads."""

import stat
import subprocess
import sys

from support.commands import run_quorepo
from support.waiting import PATIENCE_S

WITH_A_BUG_IN_THE_TIER = """
from quorepo.cluster.tier.tier_tasks import TierTasks
from quorepo.rpc.node.archiver_main import main
TierTasks.tick = lambda self: 1 / 0
main()
"""


def test_archiver_creates_the_data_directory_and_exits_when_a_thread_dies(tmp_path, monkeypatch):
    run_quorepo("init", tmp_path / "node", "--bootstrap", "--name", "n1")
    for name in ("TIER", "BACKUP"):
        monkeypatch.setenv(f"QUOREPO_{name}__URL", (tmp_path / name).as_uri())
    options = ["--config", tmp_path / "node/quorepo.toml", "--runtime-dir", tmp_path]
    assert not (tmp_path / "node/data").exists()
    done = subprocess.run(
        [sys.executable, "-c", WITH_A_BUG_IN_THE_TIER, *options],
        capture_output=True, text=True, timeout=PATIENCE_S,
    )  # fmt: skip
    assert (done.returncode, done.stderr.count("Traceback")) == (1, 1), done.stderr
    assert "a thread of the archiver failed" in done.stderr
    assert "ZeroDivisionError" in done.stderr
    assert stat.S_IMODE((tmp_path / "node/data").stat().st_mode) == 0o700
