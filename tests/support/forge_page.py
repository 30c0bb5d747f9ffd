"""Runs the commands for a cache in docs/mirrors.md."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.git import WITH_A_HOME

_PAGE = Path(__file__).parents[2] / "docs/mirrors.md"


def code_under(heading):
    """Returns the code blocks of one section, joined."""
    section = _PAGE.read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    return "".join(re.findall(r"```\w+\n(.*?)```", section, re.DOTALL))


def follow_the_page(home, organization_url, authorization, cluster_url, endpoint, token):
    """Adds a cache with a stored credential, clones `home / "app"`, and returns the messages."""
    forge, _, organization = organization_url.rpartition("/")
    (home / "header").write_text(f"{authorization}\n")
    environment = WITH_A_HOME | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOME": str(home),
        "QUOREPO_ENDPOINT": endpoint,
        "QUOREPO_TOKEN": token,
        "FORGE": forge,
        "ORG": organization,
        "CLUSTER": re.sub(r"//.*@", "//", cluster_url),
        "CACHE_TOKEN": token,
    }
    steps = code_under("With a stored credential") + 'git clone "$FORGE/$ORG/app.git"\n'
    steps += 'test "$(git ls-remote --get-url "$FORGE/third/party")" = "$FORGE/third/party"'
    command = ["bash", "-ec", f"{steps}\ngit -C app remote get-url --push origin"]
    done = subprocess.run(
        command, cwd=home, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.endswith(f"{organization_url}/app.git\n")
    return done.stderr
