"""The commands of docs/tutorial.md print what the page shows. Only the demo's ports differ."""

import contextlib
import functools
import re
import subprocess
import sys

from support.demo import Demo
from support.git import ENVIRONMENT, SIGNING, without_redirect_warning
from support.nodes.manual_pages import is_as_shown, page
from support.pages import Browser
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.cli.demo.demo_folder import DEFAULT_BASE_PORT

# These commands depend on a state that takes a moment to come. A reader would repeat them too.
REPEATED = ("quorepo status", "quorepo cluster ", "git fetch -q n1")
EXIT_DEGRADED = 6


def steps(text):
    """Yields each command with the output that the page shows."""
    for block in re.findall(r"(?ms)^```console\n(.*?)^```$", text):
        for step in re.split(r"(?m)^\$ ", block)[1:]:
            yield re.split(r"(?<!\\)\n", step, maxsplit=1)


def run(start, command, shown):
    with start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as shell:
        try:
            printed, _ = shell.communicate(timeout=PATIENCE_S)
        finally:
            shell.kill()
    assert shell.returncode == (EXIT_DEGRADED if shown.startswith("degraded") else 0), printed
    assert is_as_shown(without_redirect_warning(printed), shown), f"{command}\n{printed}"
    return True


def follow(text, folder, jobs):
    """Runs each command in a new shell, after the earlier commands that set up the shell."""
    setup = []

    def start(command, **options):
        script = "\n".join([*setup, command])
        return subprocess.Popen(
            ["bash", "-ec", script], cwd=folder, env=ENVIRONMENT | SIGNING, **options
        )

    for command, shown in steps(text):
        if command.startswith(("source ", "export ")):
            setup.append(command)
        elif command.endswith(" &"):
            job = jobs.enter_context(start("exec " + command.removesuffix(" &")))
            jobs.callback(job.terminate)
        elif command.startswith(REPEATED):
            eventually(functools.partial(run, start, command, shown), what=command)
        else:
            run(start, command, shown)
            setup += re.findall(r"\bcd \S+", command)


def test_the_tutorial_works_as_written(tmp_path):
    (tmp_path / ".venv").symlink_to(sys.prefix)
    with Demo(tmp_path / "demo-data") as demo, contextlib.ExitStack() as jobs:
        shift = demo.base_port - DEFAULT_BASE_PORT
        text = page("tutorial.md")
        text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) + shift), text)
        follow(text, tmp_path, jobs)
        assert not demo.nodes["n1"].alive(), "the page has killed n1's first process"

        link = re.search(r"Open it in a browser.* http://([^/]+)(\S+)", demo.output())
        browser = Browser(link[1])
        browser.get(link[2])
        files, cluster = re.findall(rf"<http://{link[1]}(\S+)>", text)
        assert "Still here." in browser.get(files).text
        assert "elections" in browser.get(cluster).text.lower()
