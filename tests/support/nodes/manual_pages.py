"""Runs the commands of a page of docs/ on empty machines, and compares their output with it."""

import functools
import re
from pathlib import Path

from support.empty_machines import CHECKOUT, HOME, run_shell
from support.waiting import eventually

_COMMAND = re.compile(r"^(\w+)([#$]) ((?:.*\\\n)*.*)\n", re.MULTILINE)
# These commands look at a state that takes a moment to come. A reader would repeat them too.
_REPEATED = re.compile(
    r"quorepo (--context \w+ )?(status|cluster health)|cat \S+/tls/ca\.pem|/readyz"
)


def page(name):
    return (Path(__file__).parents[3] / "docs" / name).read_text(encoding="utf-8")


def run_page(machines, text, groups):
    """`groups` has the machines of each prompt that stands for several."""
    for where, sign, command, shown in _steps(text):
        names = groups.get(where, [where])
        for name in names[:1] if "pip install" in command else names:  # they share the result
            step = functools.partial(_run_step, machines, name, sign, command, shown)
            told = eventually(step, what=command) if _REPEATED.search(command) else step()
            print(told, end="", flush=True)


def _steps(text):
    """Yields (machine or group, prompt sign, command, output shown) for each command."""
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
        if language != "yaml":
            before, *parts = _COMMAND.split(block)
            assert not before, f"a command without a prompt: {before}"
            yield from (parts[start : start + 4] for start in range(0, len(parts), 4))


def _run_step(machines, name, sign, command, shown):
    printed = run_shell(machines, name, command, CHECKOUT if sign == "#" else HOME)
    assert is_as_shown(printed, shown), f"{name}: {command}\n{printed}"
    return f"{name}{sign} {command}\n{printed}"


def is_as_shown(printed, shown):
    """In `shown`, an ellipsis stands for any text."""
    pattern = ".*".join(re.escape(" ".join(part.split())) for part in shown.split("…"))
    return re.fullmatch(pattern, " ".join(printed.split())) is not None
