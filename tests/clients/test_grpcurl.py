"""deploy/examples/grpcurl.sh, run as it stands with the real grpcurl against a real edge."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.other_clients import installed

ROOT = Path(__file__).resolve().parents[2]
ADDRESS = "127.0.0.1:7421"
RESPONSE = re.compile(r"^# (\{.*)", re.MULTILINE)


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    with serving_api(tmp_path / "data") as api:
        yield api.under_test.edge.config.listen.grpc


def test_documented_examples_give_the_documented_responses(address: str) -> None:
    grpcurl = installed("grpcurl")
    text = (ROOT / "deploy/examples/grpcurl.sh").read_text(encoding="utf-8")
    steps: list[tuple[str, Any]] = []
    for step in text.replace(ADDRESS, address).split("\n\n"):
        shown = RESPONSE.search(step)
        steps.append((f"{step}\n", json.loads(shown[1]) if shown else None))
    assert len(steps) >= 8
    setup = steps[0][0]
    environment = {
        **os.environ,
        "PATH": f"{grpcurl.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "QUOREPO_TOKEN": TOKEN,
        "QUOREPO_ENDPOINT": address,
    }
    for script, expected in steps:
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", setup + script],
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, script + done.stdout + done.stderr
        if expected is not None:
            told = json.loads(done.stdout)
            assert alike(expected, told), f"{script}\n{done.stdout}"


def alike(expected: Any, told: Any) -> bool:
    """Whether an answer has what the example shows of it."""
    if isinstance(expected, dict):
        return isinstance(told, dict) and all(
            key in told and alike(value, told[key]) for key, value in expected.items()
        )
    if isinstance(expected, list):
        return (
            isinstance(told, list)
            and len(expected) == len(told)
            and all(map(alike, expected, told, strict=True))
        )
    if isinstance(expected, str):
        pattern = ".*".join(map(re.escape, expected.split("…")))
        return re.fullmatch(pattern, str(told), re.DOTALL) is not None
    return bool(expected == told)
