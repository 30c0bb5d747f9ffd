"""Starts the cluster of the tests, and runs a shell or a command in it as its operator:

    PYTHONPATH=tests .venv/bin/python -m kubernetes [COMMAND ...]

The cluster and its volumes end with the command.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from kubernetes.cluster import running_cluster

with (
    tempfile.TemporaryDirectory(prefix="kubernetes-") as name,
    running_cluster(Path(name)) as plane,
):
    print(f"The logs of the machines and of all pods are in {name}", file=sys.stderr)
    environment = {**plane.environment, "TERM": os.environ.get("TERM", "dumb")}
    command = [*plane.enter, *(sys.argv[1:] or ["bash", "--norc"])]
    code = subprocess.run(command, env=environment, check=False).returncode
sys.exit(code)
