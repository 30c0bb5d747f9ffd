"""A small agent platform on quorepo: each task gets a fork, and its work comes back by a merge.

    python agents.py REPOSITORY TASK COMMAND...

COMMAND is the agent. It runs in a clone of the fork, commits, and calls `git push`. A real platform
runs it in a sandbox. The platform itself holds no clone: quorepo compares and merges. Its token is
in QUOREPO_TOKEN, and needs `write` on REPOSITORY and on agents/, or `admin` on agents/ if a rule
protects that whole folder. See docs/forge.md.
"""

# ruff: noqa: T201 - this program reports on standard output

from __future__ import annotations

import os
import subprocess
import sys
import tempfile

import quorepo
from quorepo import errors
from quorepo.types import MintedToken, Signature

PLATFORM = Signature("Agent platform", "agents@example.org")
WORK_S = 3600
KEPT_S = 600  # after a merge
KEPT_FOR_PEOPLE_S = 7 * 24 * 3600  # after a refusal
PROTECTED = ("/.ci/", "/.github/")  # agents must not change their own checks


class Refused(Exception):
    """The work needs a person."""


def run_agent(command: list[str], branch: str, minted: MintedToken) -> None:
    """The agent gets the fork's token, and not the platform's token."""
    environment = {name: v for name, v in os.environ.items() if not name.startswith("QUOREPO_")}
    environment |= {
        "GIT_CONFIG_COUNT": "2",
        "GIT_CONFIG_KEY_0": f"http.{minted.url}.extraHeader",
        "GIT_CONFIG_VALUE_0": f"Authorization: Bearer {minted.token}",
        "GIT_CONFIG_KEY_1": "push.default",
        "GIT_CONFIG_VALUE_1": "current",
    }
    clone, switch = ["git", "clone", "-q", minted.url, "."], ["git", "switch", "-qc", branch]
    with tempfile.TemporaryDirectory() as folder:
        for step in (clone, switch, command):
            done = subprocess.run(step, cwd=folder, env=environment, timeout=WORK_S, check=False)
            if done.returncode:
                raise Refused(f"{step[0]} ended with the status {done.returncode}")


def review(client: quorepo.Client, repository: str, main: bytes, fork: str, tip: str) -> None:
    """Compares the fork's commit with the repository. This writes nothing."""
    for commit in client.commits.list(repository, tip, exclusions=[main], source_repository=fork):
        print(commit.oid[:8], commit.message.decode(errors="replace").partition("\n")[0])
    changes = client.diffs.counted_changes(
        repository, main, tip, from_merge_base=True, source_repository=fork
    )
    for change in changes:
        path = (change.new_path or change.old_path).decode(errors="replace")
        print(f"  {path} +{change.additions} -{change.deletions}")


def run_task(client: quorepo.Client, repository: str, task: str, command: list[str]) -> int:
    """Returns the exit status."""
    main, fork, branch = client.repositories.get(repository).head, f"agents/{task}", f"agent/{task}"
    # The fork expires by itself, so it does not stay if this program crashes.
    _, minted = client.repositories.fork_with_token(
        repository,
        fork,
        only="HEAD",
        expires_in_s=2 * WORK_S,
        write=True,
        refs=branch,
        as_name=task,
        ttl_s=WORK_S,
    )
    try:
        # The fork's creator is its admin. CI may run on any push, so each push is checked.
        client.rules.set(fork, "*", protected_files=PROTECTED)
        run_agent(command, branch, minted)
        if not client.refs.exists(fork, f"refs/heads/{branch}"):
            raise Refused("the agent pushed nothing")
        # The token still works, so the merge names the reviewed commit and not the branch.
        tip = client.refs.get(fork, f"refs/heads/{branch}").oid
        review(client, repository, main, fork, tip)
        merged = client.operations.merge(
            repository, main, tip, source_repository=fork, author=PLATFORM, message=f"Merge {task}"
        )
    except (Refused, OSError, subprocess.TimeoutExpired, errors.ApiError) as why:
        end = client.repositories.expire(fork, KEPT_FOR_PEOPLE_S)
        outcome = "perhaps merged" if isinstance(why, errors.OutcomeUnknown) else "not merged"
        print(f"{outcome}: {why}\nthe work stays at {minted.url} until {end:%F %R} UTC")
        return 1
    client.repositories.expire(fork, KEPT_S)
    print(f"merged as {merged.commit_oid}")
    return 0


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    with quorepo.Client() as platform:
        try:
            sys.exit(run_task(platform, sys.argv[1], sys.argv[2], sys.argv[3:]))
        except errors.ApiError as error:
            sys.exit(str(error))
