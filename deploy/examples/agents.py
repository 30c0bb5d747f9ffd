"""A small agent platform on quorepo: each task gets a fork, and its work comes back by a merge.

    python agents.py REPOSITORY TASK COMMAND...

COMMAND is the agent. It runs in a clone of the fork, commits, and calls `git push`. A real platform
runs it in a sandbox. The platform itself holds no clone: quorepo compares and merges. Its token is
in QUOREPO_TOKEN. It needs `admin` on REPOSITORY, or `write` once the files of CI are protected
there. It also needs `write` on agents/, or `admin` if a rule protects that whole folder.
See docs/api.md.
"""

# ruff: noqa: T201 - this program reports on standard output

import contextlib
import os
import subprocess
import sys
import tempfile
import uuid

import quorepo
from quorepo import errors
from quorepo.types import MintedToken, Signature

PLATFORM = Signature("Agent platform", "agents@example.org")
WORK_S = 3600
KEPT_S = 600  # after a merge
KEPT_FOR_PEOPLE_S = 7 * 24 * 3600  # after a refusal
MERGES_MAX = 10  # of one task, while others keep changing the branch
ALL_REFS = "refs/*"  # unlike "*", it rarely names an existing rule, which `set` would replace
PROTECTED = ("/.ci/", "/.github/")  # agents must not change their own checks


class Refused(Exception):
    """The work needs a person."""


def protect(client: quorepo.Client, repository: str) -> None:
    """Protects the files of CI in the repository, with the platform as their editor."""
    rules = [rule for rule in client.rules.list(repository) if rule.ref_pattern in ("*", ALL_REFS)]
    if any(set(PROTECTED) <= set(rule.protected_files) for rule in rules):
        return
    if any((rule.path, rule.ref_pattern) == (repository, ALL_REFS) for rule in rules):
        raise Refused(f"add {' and '.join(PROTECTED)} to the files of the rule {ALL_REFS!r}")

    editor = client.access.caller().actor
    client.rules.set(repository, ALL_REFS, protected_files=PROTECTED, file_editors=editor)
    print(f"from now on, only {editor} can change {' and '.join(PROTECTED)} in {repository}")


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


def shown(name: bytes) -> str:
    """Escapes the agent's text where it could hide or forge a line of the review."""
    text = name.decode(errors="backslashreplace")
    return text if text.isprintable() else ascii(text)


def review(client: quorepo.Client, repository: str, base: str, result: str) -> None:
    """Prints all that a merge changes. A real platform raises Refused unless a reviewer agrees."""
    for commit in client.commits.list(repository, result, exclusions=[base]):
        print(commit.oid[:8], shown(commit.message.partition(b"\n")[0]))
    for change in client.diffs.counted_changes(repository, base, result):
        paths = dict.fromkeys(filter(None, (change.old_path, change.new_path)))
        print(f"  {' -> '.join(map(shown, paths))} +{change.additions} -{change.deletions}")


def merge(client: quorepo.Client, repository: str, main: bytes, task: str, tip: str) -> str:
    """Merges a fork's commit to a ref, reviews the result, and moves the branch to exactly that."""
    do = client.operations
    options = {
        "source_repository": f"agents/{task}",
        "author": PLATFORM,
        "message": f"Merge {task}",
    }
    trials = []  # each has its own name, because a rule may forbid replacing a ref
    try:
        for _ in range(MERGES_MAX):
            base = client.refs.get(repository, main).oid
            trials.append(f"refs/merges/{uuid.uuid4()}")
            result = do.merge(repository, base, tip, to_ref=trials[-1], **options).commit_oid
            review(client, repository, base, result)
            with contextlib.suppress(errors.ReferenceMismatch):  # the review is out of date
                do.merge(repository, main, result, mode="fast-forward-only", expected_oid=base)
                return result
        raise Refused("the branch changed during each review")
    finally:
        try:
            client.refs.delete(repository, trials)
        except errors.ApiError as error:  # it must not hide the merge's outcome
            print(f"refs below refs/merges/ may remain: {error}", file=sys.stderr)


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
        # A minted token is no file editor, so the rule checks the agent's commits and the merge.
        merging = client.access.mint_token(repository, write=True, as_name=task, also_read=fork)
        with quorepo.Client(token=merging.token) as merger:
            merged = merge(merger, repository, main, task, tip)
    except (Refused, OSError, subprocess.TimeoutExpired, errors.ApiError) as why:
        end = client.repositories.expire(fork, KEPT_FOR_PEOPLE_S)
        outcome = "perhaps merged" if isinstance(why, errors.OutcomeUnknown) else "not merged"
        print(f"{outcome}: {why}\nthe work stays at {minted.url} until {end:%F %R} UTC")
        return 1
    client.repositories.expire(fork, KEPT_S)
    print(f"merged as {merged}")
    return 0


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    with quorepo.Client() as platform:
        try:
            protect(platform, sys.argv[1])
            sys.exit(run_task(platform, sys.argv[1], sys.argv[2], sys.argv[3:]))
        except (Refused, errors.ApiError) as error:
            sys.exit(str(error))
