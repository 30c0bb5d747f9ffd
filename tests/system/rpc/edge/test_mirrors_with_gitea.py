"""The steps of docs/mirrors.md work with Gitea and LFS files."""

import base64
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support.demo import Demo
from support.forge_page import follow_the_page
from support.git import WITH_A_HOME, refs_of
from support.git_lfs import LfsTree
from support.gitea import Gitea
from support.nodes.manual_pages import chapter
from support.waiting import eventually

OPEN = "--set", "imports.allow_http=true", "--set", "imports.allow_private=true"


@pytest.mark.slow  # installs Gitea
def test_documented_migration_from_gitea_works_and_mirrors_pushes_back(tmp_path):
    steps = chapter("mirrors.md", "Move in without downtime")
    follow, switch, send_back = re.findall(r"```bash\n(.*?)```", steps, re.DOTALL)
    with Gitea(tmp_path / "gitea") as gitea, Demo(tmp_path / "demo", *OPEN) as demo:
        name, node = next(iter(demo.nodes.items()))
        old, new = gitea.url("app"), demo.url(name, "team/app")
        account = urlsplit(old).netloc.partition("@")[0]
        (tmp_path / "header").write_text(f"Basic {base64.b64encode(account.encode()).decode()}\n")
        environment = WITH_A_HOME | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(tmp_path),
            "QUOREPO_ENDPOINT": node.grpc,
            "QUOREPO_TOKEN": demo.token,
            "OLD_URL": f"{gitea.page('app')}.git",
        }

        def run(step):
            subprocess.run(["bash", "-ec", step], cwd=tmp_path, env=environment, check=True)

        work = LfsTree(tmp_path / "work")
        work.commit("empty")
        work.git("push", "--no-verify", old, "main")  # creates the repository
        work.commit("first", {"a.bin": b"a" * 300_000})
        work.git("tag", "--annotate", "--message=release", "v1")
        work.git("push", old, "main", "v1", "main:topic")
        run(follow)
        assert refs_of(new) == refs_of(old)

        work.commit("second", {"b.bin": b"b" * 300_000})
        assert work.git("push", "--no-verify", new, "main", check=False).returncode != 0
        work.git("push", old, "main")
        run(switch)
        moved = LfsTree(tmp_path / "moved", url=new)
        assert (moved.path / "a.bin").read_bytes() == b"a" * 300_000
        assert (moved.path / "b.bin").read_bytes() == b"b" * 300_000

        run(send_back)
        moved.commit("third", {"c.bin": b"c" * 300_000})
        moved.git("push", "origin", "main", ":topic")
        eventually(lambda: refs_of(old) == refs_of(new), what="Gitea has the push")
        back = LfsTree(tmp_path / "back", url=old)
        assert (back.path / "c.bin").read_bytes() == b"c" * 300_000


@pytest.mark.slow  # installs Gitea
def test_every_node_serves_what_was_just_pushed_to_the_forge(tmp_path):
    with Gitea(tmp_path / "gitea") as gitea, Demo(tmp_path / "demo", *OPEN) as demo:
        work, old = LfsTree(tmp_path / "work"), gitea.url("app")
        work.commit("empty")
        work.git("push", "--no-verify", old, "main")
        header = f"Basic {base64.b64encode(urlsplit(old).netloc.split('@')[0].encode()).decode()}"
        cluster = demo.url("n1", "x").rpartition("/")[0], demo.nodes["n1"].grpc, demo.token
        follow_the_page(tmp_path, gitea.page("").rstrip("/"), header, *cluster)
        demo.cli("mirror", "add", "complete/bench/", gitea.page(""), "--pull")
        for name in demo.nodes:
            work.commit(name, {"a.bin": name * 100_000})
            work.git("push", old, "main")
            for folder in "forge", "complete":
                job = LfsTree(tmp_path / folder / name, url=demo.url(name, f"{folder}/bench/app"))
                assert (job.path / "a.bin").read_text() == name * 100_000
