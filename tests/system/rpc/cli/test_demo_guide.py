"""The lines that the demo prints work in their order, at the first start and at the next."""

import contextlib
import re
import shlex
import subprocess

from support.demo import Demo, free_base_port
from support.git import ENVIRONMENT, SIGNING
from support.nodes.membership import members
from support.suites import ROOT
from support.waiting import PATIENCE_S, eventually


def printed_guide(demo):
    """The guide of the latest start, which the demo prints a moment after it wrote demo.json."""

    def complete():
        text = demo.output().rpartition("quorepo demo: starting")[2]
        return "Ctrl-C stops" in text and text

    return eventually(complete, what="the guide")


@contextlib.contextmanager
def following(text):
    """Runs the commands of a guide; ends its background jobs afterwards."""
    with contextlib.ExitStack() as jobs:
        for line in re.findall(r"^    (?!n\d  http)(.*)$", text, re.MULTILINE):
            if line.endswith(" &"):
                job = jobs.enter_context(subprocess.Popen(shlex.split(line.removesuffix(" &"))))
                jobs.callback(job.terminate)
            else:
                subprocess.run(
                    line, shell=True, env=ENVIRONMENT | SIGNING, timeout=PATIENCE_S, check=True
                )
        yield


def readme_steps(demo):
    """The README's push and clone as a line of a guide, without the kill."""
    lines = re.findall(r"(?m)^\$ ((?:export|git) .*)", (ROOT / "README.md").read_text())
    script = " && ".join(lines).replace("demo-data/", "demo/")
    for port, name in ((7420, "n1"), (7430, "n2")):
        script = script.replace(f"127.0.0.1:{port}", demo.nodes[name].http.removeprefix("http://"))
    return f"    {script} && git -C hello-again log -1\n"


def test_demo_restarted_after_adding_two_nodes_prints_a_guide_that_still_works(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    demo = Demo(tmp_path / "demo", base_port=free_base_port(5))
    voters = dict.fromkeys(("n1", "n2", "n3", "n4", "n5"), "voter")
    with demo, following(readme_steps(demo) + (first := printed_guide(demo))):
        assert "not running" not in first
        eventually(lambda: members(demo, "n1") == voters, what="five voters")
    with demo, following(second := printed_guide(demo)):
        assert second.index("2 members are not running: n4, n5") < second.index("kill -9")
        assert "node add" not in second
