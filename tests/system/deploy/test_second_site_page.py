"""Every command of docs/recovery.md, "A second site", runs in order and prints what it shows.

`pytest -s` prints the transcript.
"""

import re

import pytest
from support.empty_machines import can_make_empty_machines, empty_machines, run_shell
from support.nodes.manual_pages import chapter, deployment_guide, run_page
from support.pasting import block_with

pytestmark = pytest.mark.skipif(
    not can_make_empty_machines(),
    reason="needs root, namespaces and a Python that all can run",
)


def with_git1_alone(text):
    """The same commands for a first site of one node."""
    for pattern, replacement in (
        (r"git1,? git2,? git3", "git1"),
        (r" --(join|endpoint) git[23]\S+", ""),
        (r"--bootstrap(?= )", "--bootstrap-expect 1"),
        (r"git3", "git1"),
    ):
        text = re.sub(pattern, replacement, text)
    return text


def paste_again(machines, machine, name, words, fit):
    block = fit(block_with(f"docs/{name}", words))
    return run_shell(machines, machine, f"set +e +o pipefail\n{block}true")


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_guide_sets_up_a_second_site_fails_over_and_fails_back(tmp_path, count):
    nodes = ["git1", "git2", "git3"][:count]
    groups = {"nodes": nodes, "all": [*nodes, "laptop"]}
    fit = with_git1_alone if count == 1 else str
    with empty_machines(tmp_path / "m", [*nodes, "far1", "laptop"]) as machines:
        for name in nodes:  # a bucket would need credentials
            run_shell(machines, name, "install -D -m 0600 /dev/null /etc/quorepo/backup.env")
        run_page(machines, fit(deployment_guide()), groups)
        # The later steps need the admin token, and git1 with its data.
        assert "exists" in paste_again(machines, "laptop", "deployment.md", "--exclude", fit)
        second_site = fit(chapter("recovery.md", "A second site"))
        returning, _, moving_back = second_site.partition("### Move back")
        run_page(machines, returning, groups)
        assert "File exists" in paste_again(machines, "git1", "recovery.md", "quorepo/saved", fit)
        run_page(machines, moving_back, groups)
