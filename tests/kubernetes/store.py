"""The mock of S3 as a process beside the pods. The user `node` cannot delete; `operator` can."""

import contextlib
import subprocess
import sys
import threading
from pathlib import Path

from support.backup.s3_servers import FakeS3

from kubernetes.control_plane import ROOT
from kubernetes.node.network import GATEWAY


@contextlib.contextmanager
def running_store(plane, folder):
    """Yields the URL of a bucket, with {} for a prefix."""
    command = [*plane.enter, sys.executable, "-m", "kubernetes.store", folder]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=ROOT / "tests", env=plane.environment, **pipes) as store:
        url = store.stdout.readline().strip()
        assert url, "the store did not start"
        yield url.replace("?", "/{}?allow_http=true&")


if __name__ == "__main__":
    server = FakeS3(Path(sys.argv[1]), GATEWAY)
    rights = ["s3:ListBucket", "s3:GetObject", "s3:PutObject"]
    allowed = {"Effect": "Allow", "Action": rights, "Resource": "*"}
    server.policies["node"] = {"Statement": [allowed]}
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.url, flush=True)
    sys.stdin.read()
