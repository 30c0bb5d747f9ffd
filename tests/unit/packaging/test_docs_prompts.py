"""The manual says on which machine a command runs, and the tests of its guides miss no block."""

import re

import pytest
from support.nodes.manual_pages import SECTIONS, chapter, page, section, steps
from support.pasting import ROOT, shell_blocks

ON_A_NODE = re.compile(r"systemctl|runuser")
NEEDS_A_TOKEN = re.compile(
    r"quorepo (status|user|repo|cluster (?!recover|take-over)|node (?!export|clear-disk-error))"
)


def test_manual_keeps_commands_run_on_a_node_apart_from_commands_that_need_a_token():
    mixed = [
        f"{path.name}: {heading}"
        for path in [*ROOT.glob("docs/*.md"), *ROOT.glob("deploy/**/*.md")]
        for heading, block in shell_blocks(path)
        if ON_A_NODE.search(block) and NEEDS_A_TOKEN.search(block) and "ssh root@" not in block
    ]
    assert mixed == []


# These commands run elsewhere than on the deployment guide's machines.
ELSEWHERE = {
    "network.md": "Extend the CA in containers",
    "monitoring.md": "Slow requests",
    "recovery.md": "A second site",
}


@pytest.mark.parametrize("name", sorted({name for name, _ in SECTIONS.values()}))
def test_each_command_of_an_operating_guide_belongs_to_a_tested_task(name):
    listed = "".join(section(task) for task, (home, _) in SECTIONS.items() if home == name)
    text = page(name)
    if name in ELSEWHERE:
        text = text.replace(chapter(name, ELSEWHERE[name]), "")
    assert sorted(steps(text)) == sorted(steps(listed))


def count_commands(line):
    """A pipeline counts once, and so does a loop's body. Any other sequence counts singly."""
    without_loop = re.sub(r"for .*?; do |; done", "", line.replace("\\\n", " "))
    return len(re.split(r"&&|\|\||;|\$\(", without_loop))


@pytest.mark.parametrize(
    ("line", "count"),
    [("(a && b)", 2), ("a; b $(c)", 3), ("for n in 1 2; do a | \\\n b || c; done", 2)],
)
def test_commands_in_a_sequence_count_singly(line, count):
    assert count_commands(line) == count


def test_first_day_takes_at_most_twenty_commands_and_no_restart():
    numbered = re.findall(r"(?m)^## (\d\. .*)", page("deployment.md"))
    day = [step for heading in numbered for step in steps(chapter("deployment.md", heading))]
    assert any(step.where == "alice" and " push " in step.command for step in day)
    assert not any("restart" in step.command for step in day)
    assert sum(count_commands(step.command) for step in day) <= 20
