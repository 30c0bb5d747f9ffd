"""CI jobs clone each new commit, directly from Gitea and through a cache.

    PYTHONPATH=tests python -m bench.forge [--jobs 50] [--commits 20] [--repository DIR]
        [--pull-refs 50000] [--job-tokens] [--first-clones 30]

The jobs start together after each push, and spread over three nodes. A job fails unless it
gets that commit. Gitea's CPU includes its git processes, and leaves out the pushes and the first
fetch of the cache.
"""

import argparse
import os
import secrets
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, git
from support.gitea import Gitea

from bench.raw_fetch import cpu_seconds

_OPEN = "--set", "imports.allow_http=true", "--set", "imports.allow_private=true"

UrlOf = Callable[[str, int], str]  # by the name of the repository and the number of the job


def job(url: str) -> str:
    """The commit that a clone gets; empty if it fails."""
    with tempfile.TemporaryDirectory() as folder:
        if git("clone", "--bare", url, folder, check=False).returncode:
            return ""
        return git("-C", folder, "rev-parse", "HEAD").stdout.strip()


def cpu_at_rest(gitea: Gitea) -> float:
    """Gitea's CPU seconds, once its queues have done the work that follows a push."""
    before = -1.0
    while (now := cpu_seconds([gitea.pid])) - before > 0.025:
        before = now
        time.sleep(3)
    return now


def measure(gitea: Gitea, work: WorkTree, url_of: UrlOf, jobs: int, commits: int) -> str:
    """The cells of one row."""
    failed, cpu_s, wall_s = 0, 0.0, 0.0
    assert job(url_of("app", 0)) == work.head()
    for _ in range(commits):
        commit = work.commit("more", {"changed": os.urandom(2000).hex()})
        work.git("push", gitea.url("app"), "main")
        urls = [url_of("app", number) for number in range(jobs)]
        before, started = cpu_at_rest(gitea), time.monotonic()
        with ThreadPoolExecutor(jobs) as pool:
            failed += sum(got != commit for got in pool.map(job, urls))
        cpu_s += cpu_seconds([gitea.pid]) - before
        wall_s += time.monotonic() - started
    return f"{failed} of {jobs * commits} | {cpu_s:.2f} | {wall_s:.1f}"


def create(gitea: Gitea, work: WorkTree, name: str, given: argparse.Namespace) -> None:
    """Gives Gitea a repository, whose pull refs all point at the last commit."""
    gitea.api("POST", "user/repos", name=name, private=given.job_tokens)
    work.git("push", gitea.url(name), "main")
    head = work.head()
    lines = (f"{head} refs/pull/{number}/head\n" for number in range(given.pull_refs))
    (gitea.folder(name) / "packed-refs").write_text("".join(lines))
    git("-C", str(gitea.folder(name)), "pack-refs", "--all")  # sorts the file


def compare_first_clones(
    gitea: Gitea, work: WorkTree, sides: dict[str, UrlOf], given: argparse.Namespace
) -> None:
    """Clones each of some new tiny repositories once from each side, and prints the medians."""
    commit = work.commit("first", {"file": "tiny"})
    for number in range(given.first_clones):
        create(gitea, work, f"tiny{number}", given)
    cpu_at_rest(gitea)
    times: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(given.first_clones):
        for name in sorted(sides, reverse=number % 2 == 1):  # neither always finds Gitea warm
            url, clone = sides[name](f"tiny{number}", number), f"{work.path}-{name}{number}"
            started = time.monotonic()
            git("clone", "--bare", url, clone)
            times[name].append(time.monotonic() - started)
            assert git("-C", clone, "rev-parse", "HEAD").stdout.strip() == commit
    medians = {name: statistics.median(each) for name, each in times.items()}
    print("| first clone from | median, ms | ratio |\n|---|---|---|")
    for name, median in medians.items():
        print(f"| {name} | {median * 1000:.0f} | {median / medians['Gitea']:.1f} |")


def add_cache(gitea: Gitea, demo: Demo, *, job_tokens: bool) -> dict[str, UrlOf]:
    """Puts the nodes in front of Gitea, and returns the two sides."""
    kind = "--forge-decides" if job_tokens else "--on-demand"
    options = "--pull", kind, "--refuse-stale", "--only", "*", "--wait", "1m"
    demo.cli("mirror", "add", "forge/", gitea.page(""), *options)
    nodes = list(demo.nodes)

    def for_job(url: str) -> str:
        if not job_tokens:
            return url
        rest = url.removeprefix("http://").rpartition("@")[2]
        return f"http://job:{gitea.new_token(secrets.token_hex(8))}@{rest}"

    return {
        "Gitea": lambda name, _: for_job(f"{gitea.page(name)}.git"),
        "quorepo": lambda name, n: for_job(demo.url(nodes[n % len(nodes)], f"forge/{name}")),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=50)
    parser.add_argument("--commits", type=int, default=20)
    parser.add_argument("--repository", type=Path, help="default: 500 generated files")
    parser.add_argument("--pull-refs", type=int, default=0, help="in each repository")
    parser.add_argument("--job-tokens", action="store_true", help="the forge decides on each job")
    parser.add_argument("--first-clones", type=int, help="only time so many tiny first clones")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        Gitea(Path(folder, "gitea")) as gitea,
        Demo(Path(folder, "demo"), *_OPEN) as demo,
    ):
        work = WorkTree(Path(folder, "work"))
        sides = add_cache(gitea, demo, job_tokens=given.job_tokens)
        if given.first_clones:
            compare_first_clones(gitea, work, sides, given)
            return
        if given.repository:
            work.git("pull", str(given.repository.resolve()))
        else:
            work.commit("first", {f"file{n}": os.urandom(2000).hex() for n in range(500)})
        create(gitea, work, "app", given)
        print("| clones from | failed jobs | Gitea's CPU, s | time, s |\n|---|---|---|---|")
        for name, url_of in sides.items():
            print(f"| {name} | {measure(gitea, work, url_of, given.jobs, given.commits)} |")


if __name__ == "__main__":
    main()
