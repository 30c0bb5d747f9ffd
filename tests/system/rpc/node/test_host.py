"""A node survives its host: a log that nobody reads, and an operator who is root."""

import json
import os
import subprocess
import urllib.request

import pytest
from support.commands import run_quorepo
from support.demo import Demo, kill_node
from support.waiting import PATIENCE_S, eventually


def test_a_node_serves_and_stops_while_nobody_reads_its_log(tmp_path):
    with Demo(tmp_path / "demo", nodes=1) as demo:
        demo.kill("n1")
        node = demo.nodes["n1"]
        with subprocess.Popen(node.argv, stderr=subprocess.PIPE, start_new_session=True) as process:
            node.pid = process.pid
            try:
                demo.wait_until_serving("n1")
                # As a library's native code would write, past Python's logging.
                with open(f"/proc/{demo.child_pid('n1', 'core')}/fd/2", "wb") as stderr:
                    stderr.write((b"time=0 level=info " + b"x" * 1000 + b"\n") * 6000)
                demo.cli("repo", "create", "team/app")
                request = urllib.request.Request(
                    f"{node.http}/team/app.git/info/refs?service=git-upload-pack",
                    headers={"Authorization": f"Bearer {demo.token}"},
                )
                for _ in range(400):
                    urllib.request.urlopen(request, timeout=PATIENCE_S).close()
                counted = "\nquorepo_log_lines_dropped_total "
                eventually(lambda: float(demo.metrics("n1").split(counted)[1].split()[0]) > 1000)
                assert "team/app" in demo.cli("audit").stdout
                process.terminate()
                assert process.wait(PATIENCE_S) == 0
            finally:
                if process.poll() is None:
                    kill_node(process.pid)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_commands_run_as_root_refuse_the_data_directory_of_another_user(tmp_path):
    url = (tmp_path / "backup").as_uri()
    with Demo(tmp_path / "demo", "--set", f"backup.url={url}", nodes=1) as demo:
        demo.cli("repo", "create", "team/app")
        demo.cli("backup", "now")
        demo.kill("n1")  # so that opening the disk would repair it
    data, config = demo.nodes["n1"].data_dir, ("--config", demo.nodes["n1"].argv[-1])
    subprocess.run(["chown", "-R", "43210", data], check=True)

    def files():
        found = {path: path.stat() for path in (data, *data.rglob("*"))}
        return {path: (one.st_mtime_ns, one.st_uid, one.st_mode) for path, one in found.items()}

    def doctor():
        report = json.loads(run_quorepo("doctor", *config, "-o", "json", check=False).stdout)
        return [f for f in report["findings"] if (f["number"], f["severity"]) == (2, "error")]

    before = files()
    assert "team/app" in run_quorepo("cluster", "recover", "--dry-run", *config).stdout
    for words, refusal in (
        ("cluster take-over --dry-run", "the only member"),
        (f"restore --from {url} --dry-run", "holds repositories"),
        ("cluster recover --force", "sudo -u '#43210'"),
        ("cluster take-over --yes", "sudo -u '#43210'"),
        (f"restore --from {url} --yes", "sudo -u '#43210'"),
        ("serve", "sudo -u '#43210'"),
    ):
        assert refusal in run_quorepo(*words.split(), *config, check=False).stderr
        assert files() == before, words
    assert not doctor()
    os.chown(segment := min(data.glob("journal/*")), 0, -1)
    (finding,) = doctor()
    assert str(segment) in finding["finding"]
    subprocess.run(finding["next_step"].partition("sudo ")[2], shell=True, check=True)
    assert not doctor()
