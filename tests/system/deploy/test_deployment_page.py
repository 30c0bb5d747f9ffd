"""Every command of docs/deployment.md runs, in the page's order, and prints what the page shows.

`pytest -s` prints the transcript.
"""

import tarfile

import pytest
from support.empty_machines import can_make_empty_machines, empty_machines, run_shell
from support.nodes.manual_pages import page, run_page

pytestmark = pytest.mark.skipif(
    not can_make_empty_machines(),
    reason="needs root, namespaces and a Python that all can run",
)

NODES = ["git1", "git2", "git3"]
GROUPS = {"nodes": NODES, "all": [*NODES, "git4", "laptop"]}


def test_the_page_leads_from_empty_machines_to_a_cluster_in_use(tmp_path):
    with empty_machines(tmp_path / "m", GROUPS["all"]) as machines:
        run_shell(machines, "laptop", "mkdir .ssh; ssh-keygen -t ed25519 -N '' -f .ssh/id_ed25519")
        run_page(machines, page("deployment.md"), GROUPS)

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
