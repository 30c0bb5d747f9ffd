"""Runs the commands of a page of docs/ on empty machines, and compares their output with it."""

import functools
import re
import textwrap
from pathlib import Path
from typing import NamedTuple

from support.empty_machines import CHECKOUT, HOME, run_shell
from support.git import without_redirect_warning
from support.waiting import eventually

# The page and the heading of each task whose blocks a test runs.
SECTIONS = {
    "name": ("network.md", "Name an existing cluster"),
    "nginx": ("network.md", "Let nginx end TLS"),
    "retransmit": ("network.md", "Detect lost machines"),
    "probe": ("network.md", "Health probes"),
    "renew": ("network.md", "Manage certificates"),
    "extend CA": ("network.md", "Extend the CA"),
    "replace CA": ("network.md", "Replace the CA"),
    "metrics": ("monitoring.md", "Collect metrics"),
    "health": ("monitoring.md", "Cluster health"),
    "restart": ("operations.md", "Restarting all nodes"),
    "upgrade": ("upgrading.md", "Upgrade"),
    "drain": ("operations.md", "Drain a node"),
    "prune": ("sizing.md", "Dead objects"),
    "join": ("operations.md", "Add a machine"),
    "add": ("operations.md", "Add a node"),
    "remove": ("operations.md", "Remove a node"),
    "export": ("recovery.md", "Export a node's repositories"),
    "clear disk error": ("recovery.md", "A disk error"),
    "replace": ("recovery.md", "A dead disk"),
    "recover": ("recovery.md", "The majority is permanently lost"),
    "verify": ("recovery.md", "Damaged packs"),
    "back up": ("backup.md", "Set it up"),
    "rehearse": ("backup.md", "Rehearse in ten minutes"),
    "expire backup": ("backup.md", "Verify, expire, purge"),
    "restore": ("backup.md", "Restore repositories"),
    "restore all": ("backup.md", "Restore everything"),
    "enable tier": ("tier.md", "Turn it on"),
    "expire tier": ("tier.md", "Delete what nothing needs"),
    "recreate": ("tier.md", "When files are lost"),
    "forget copy": ("tier.md", "Copies of the cluster"),
}

_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
_COMMAND = re.compile(r"^(\w+)([#$]) ((?:.*\\\n)*.*)\n", re.MULTILINE)
# These commands look at a state that takes a moment to come. A reader would repeat them too.
REPEATED = re.compile(
    r"quorepo (--context \w+ )?(status|cluster health|login)|cat \S+/tls/ca\.pem|/readyz"
)

# The reader waits "a few seconds".
_WAIT = """laptop$ for node in git1 git2 git3; do \\
    curl -fsSk -o /dev/null https://$node.example.com:7420/readyz || exit; done
"""
# The files that Alice was sent, and her project.
_ALICE = """laptop$ mkdir alice && cp prod/ca.pem prod/alice-token alice && cd alice && \\
    git init -q -b main hello && git -C hello commit -q --allow-empty -m "first commit"
"""
# `quorepo login` sets git up only for the cluster's name, but tests also push to chosen nodes.
GIT_FOR_EACH_NODE = """
git config --global 'http.https://*.example.com:7420.sslCAInfo' ~/prod/ca.pem
git config --global 'credential.https://*.example.com:7420.helper' \\
    '!f() { echo username=admin; echo "password=$(cat ~/prod/secrets/admin-token)"; }; f'
"""


class Step(NamedTuple):
    where: str  # a machine or a group
    sign: str  # of the prompt
    command: str
    shown: str


def page(name):
    return (Path(__file__).parents[3] / "docs" / name).read_text(encoding="utf-8")


def chapter(name, heading):
    """Returns the text below a second-level heading, with its subsections."""
    _, text = page(name).split(f"\n## {heading}\n")
    return text.partition("\n## ")[0]


def section(task):
    """Returns the text of a task in `SECTIONS`, up to the next heading."""
    name, heading = SECTIONS[task]
    _, *parts = re.split(r"(?m)^##+ (.*)\n", page(name))
    return parts[parts.index(heading) + 1]


def deployment_guide(until="Names and addresses"):
    """Returns the deployment guide up to a heading, with what it asks of its readers in prose.

    Alice gets her own home folder on the laptop. She uses the laptop's installation, because hers
    needs the package index: test_login.py runs that line.
    """
    text, _ = page("deployment.md").split(f"\n## {until}\n")
    fetch = "laptop$ ssh root@git1.example.com tar"
    text = text.replace(fetch, _WAIT + fetch)
    text = re.sub(r"alice\$ uv tool install .*\n", lambda _: _ALICE, text)
    return text.replace("alice$ ", "laptop$ cd alice; HOME=$PWD; ")


def blocks(text):
    """Returns the language and the content of each block."""
    return [(language, textwrap.dedent(block)) for language, block in _BLOCK.findall(text)]


def steps(text):
    """Yields each command. It must have a prompt that names its machine."""
    for language, block in blocks(text):
        if language not in ("yaml", "toml", "ini", "json", "text"):
            before, *parts = _COMMAND.split(block)
            assert not before, f"a command without a prompt: {before}"
            yield from (Step(*parts[start : start + 4]) for start in range(0, len(parts), 4))


def run_page(machines, text, groups):
    """`groups` has the machines of each prompt that stands for several."""
    cheaper = text.replace("cluster check --url", "cluster check --large-push 2MiB --url")
    run_steps(machines, steps(cheaper), groups)


def run_steps(machines, chosen, groups, checkout=CHECKOUT):
    for where, sign, command, shown in chosen:
        names = groups.get(where, [where])
        folder = checkout if sign == "#" else HOME
        for name in names[:1] if "pip install" in command else names:  # they share the result
            step = functools.partial(_run_step, machines, name, sign, command, shown, folder)
            told = eventually(step, what=command) if REPEATED.search(command) else step()
            print(told, end="", flush=True)


def _run_step(machines, name, sign, command, shown, folder):
    # A hardened server gives root this umask.
    printed = without_redirect_warning(run_shell(machines, name, f"umask 077\n{command}", folder))
    assert is_as_shown(printed, shown), f"{name}: {command}\n{printed}"
    return f"{name}{sign} {command}\n{printed}"


def is_as_shown(printed, shown):
    """In `shown`, an ellipsis stands for any text."""
    pattern = ".*".join(re.escape(" ".join(part.split())) for part in shown.split("…"))
    return re.fullmatch(pattern, " ".join(printed.split())) is not None
