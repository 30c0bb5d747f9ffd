"""What a starting edge removes from the quarantine."""

import subprocess
import sys

from quorepo.rpc.edge.request.uploads import remove_abandoned_uploads
from quorepo.storage.disk.layout import GroupLayout

WRITER = """
import pathlib, sys
from quorepo.storage.disk.layout import GroupLayout
GroupLayout(pathlib.Path(sys.argv[1]), 1).new_upload().touch()
print(flush=True)
sys.stdin.read()
"""


def test_upload_file_is_removed_only_after_its_writer_exits(tmp_path):
    """A core that lost a file in the middle of a write stopped its node."""
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    (layout.quarantine / f"upload-{'a' * 32}.tmp").touch()  # of an older release
    command = [sys.executable, "-c", WRITER, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        assert remove_abandoned_uploads(layout) == 1
        assert len(list(layout.quarantine.iterdir())) == 1
    assert remove_abandoned_uploads(layout) == 1
    assert not list(layout.quarantine.iterdir())
