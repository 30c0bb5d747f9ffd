"""Clients land on one branch through three nodes, over HTTP and SSH, while the leader dies."""

import itertools
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.slow, needs_openssh]

STORAGE = 1
CLIENTS, COMMITS = 6, 6


def test_concurrent_pushes_to_the_land_ref_put_each_commit_on_main_once_despite_leader_kill(
    tmp_path: Path, work: WorkTree
) -> None:
    key = tmp_path / "key"
    make_key(key)
    environment = with_key(key, "HostKeyAlias=cluster")
    with Demo(tmp_path / "demo", "--ssh-key", f"{key}.pub") as demo:
        demo.wait_until_whole()
        urls = [demo.url(name, "race") for name in demo.nodes]
        urls += [f"ssh://git@{node['ssh']}/race" for node in demo.status()["nodes"]]
        work.commit("first")
        work.git("push", urls[-1], "main", environment=environment)
        leader, is_under_way = demo.leader(STORAGE), threading.Event()

        def client(number: int) -> None:
            folder = shutil.copytree(work.path, tmp_path / f"clone-{number}")
            nodes = itertools.cycle(urls[number:] + urls[:number])

            def lands() -> bool:
                push = "push", next(nodes), "HEAD:refs/land/main"
                return not git(*push, cwd=folder, check=False, environment=environment).returncode

            for version in range(COMMITS):
                # An empty commit would land again if its old id were not remembered.
                git("commit", "--allow-empty", f"--message={number}.{version}", cwd=folder)
                eventually(lands, timeout_s=60, what="the commit has landed")
                if version == 1:
                    is_under_way.set()

        with ThreadPoolExecutor(CLIENTS) as threads:
            running = [threads.submit(client, number) for number in range(CLIENTS)]
            assert is_under_way.wait(60)
            demo.kill(leader)
            for one in running:
                one.result()
        demo.restart(leader)
        demo.wait_until_whole()
        folder = clone(demo.url(leader, "race"), tmp_path / "result")
        subjects = git("log", "--reverse", "--format=%s", cwd=folder).stdout.split()
        for number in range(CLIENTS):
            own = [subject for subject in subjects if subject.startswith(f"{number}.")]
            assert own == [f"{number}.{version}" for version in range(COMMITS)]
        demo.cli("cluster", "verify")
