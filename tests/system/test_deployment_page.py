"""Every command of docs/deployment.md runs, in the page's order, and prints what the page shows.

`pytest -s` prints the transcript.
"""

import functools
import re
import tarfile
from pathlib import Path

import pytest
from support.empty_machines import (
    CHECKOUT,
    HOME,
    can_make_empty_machines,
    empty_machines,
    run_shell,
)
from support.waiting import eventually

pytestmark = pytest.mark.skipif(
    not can_make_empty_machines(),
    reason="needs root, namespaces and a Python that all can run",
)

PAGE = Path(__file__).parents[2] / "docs" / "deployment.md"
NODES = ["git1", "git2", "git3"]
GROUPS = {"nodes": NODES, "all": [*NODES, "git4", "laptop"]}
COMMAND = re.compile(r"^(\w+)([#$]) ((?:.*\\\n)*.*)\n", re.MULTILINE)
# These commands look at a state that takes a moment to come. A reader would repeat them too.
REPEATED = re.compile(r"quorepo status|quorepo cluster health|cat \S+/tls/ca\.pem|/readyz")


def steps(text):
    """Yields (machine or group, prompt sign, command, output shown) for each command."""
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
        if language != "yaml":
            before, *parts = COMMAND.split(block)
            assert not before, f"a command without a prompt: {before}"
            yield from (parts[start : start + 4] for start in range(0, len(parts), 4))


def run_step(machines, name, sign, command, shown):
    printed = run_shell(machines, name, command, CHECKOUT if sign == "#" else HOME)
    pattern = ".*".join(re.escape(" ".join(part.split())) for part in shown.split("…"))
    assert re.fullmatch(pattern, " ".join(printed.split())), f"{name}: {command}\n{printed}"
    return f"{name}{sign} {command}\n{printed}"


def test_the_page_leads_from_empty_machines_to_a_cluster_in_use(tmp_path):
    with empty_machines(tmp_path / "m", GROUPS["all"]) as machines:
        run_shell(machines, "laptop", "mkdir .ssh; ssh-keygen -t ed25519 -N '' -f .ssh/id_ed25519")
        for where, sign, command, shown in steps(PAGE.read_text(encoding="utf-8")):
            names = GROUPS.get(where, [where])
            for name in names[:1] if "pip install" in command else names:  # they share the result
                step = functools.partial(run_step, machines, name, sign, command, shown)
                told = eventually(step, what=command) if REPEATED.search(command) else step()
                print(told, end="", flush=True)

        # git's settings also cover the machine that came later, which has the push.
        listed = run_shell(
            machines, "laptop", "git ls-remote https://git4.example.com:7420/team/hello"
        )
        assert run_shell(machines, "laptop", "git -C over-ssh rev-parse HEAD").strip() in listed
        with tarfile.open(machines.folder("laptop") / "root/prod/backup.tar.gz") as backup:
            saved = {name.partition("/")[0] for name in backup.getnames()}
        folder = machines.folder("git3") / "lib/quorepo"
        assert saved == {path.name for path in folder.iterdir()} - {"data"}
        assert not list(machines.root.glob("git*/lib/quorepo/secrets/admin-token"))
