"""A git client as a user has it, but blind to this machine's configuration.

With QUOREPO_TEST_GIT3=1, `ENVIRONMENT` has the planned defaults of git 3.0. A page's commands get
them as they are. A test's own commands go through `git`, which asks for what test data needs.
"""

import atexit
import contextlib
import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "HOME": "/nonexistent",
    "LC_ALL": "C.UTF-8",
    # Not /dev/null: root's `git config --global` would rename a file over it.
    "GIT_CONFIG_GLOBAL": "/proc/none/gitconfig",
    "GIT_CONFIG_SYSTEM": str(Path(__file__).with_name("gitconfig")),
    "GIT_TEMPLATE_DIR": "",  # no sample hooks: they are most of the files of a new repository
    "GIT_TERMINAL_PROMPT": "0",
    "GIT_AUTHOR_NAME": "A U Thor",
    "GIT_AUTHOR_EMAIL": "author@example.com",
    "GIT_COMMITTER_NAME": "C O Mitter",
    "GIT_COMMITTER_EMAIL": "committer@example.com",
}
GIT3 = {
    "GIT_CONFIG_SYSTEM": str(Path(__file__).with_name("gitconfig-3.0")),
    "GIT_DEFAULT_HASH": "sha256",
    "GIT_DEFAULT_REF_FORMAT": "reftable",
}
if os.environ.get("QUOREPO_TEST_GIT3") == "1":
    ENVIRONMENT |= GIT3

# For a user whose `git config --global` writes to a HOME that the test adds.
WITH_A_HOME = {name: value for name, value in ENVIRONMENT.items() if name != "GIT_CONFIG_GLOBAL"}
SHA1 = {"GIT_DEFAULT_HASH": "sha1"}
# A person who signs commits, and has no key for the author that a guide makes up.
SIGNING = {"GIT_CONFIG_PARAMETERS": "'commit.gpgSign=true' 'gpg.program=false'"}
BARE = {"GIT_CONFIG_PARAMETERS": "'safe.bareRepository=all'"}  # to run git inside a bare repository

# With libcurl 8.23, git prints this for every URL with a password, although nothing redirects.
_REDIRECT_WARNING = re.compile(r"^warning: redirecting to \S+\n", re.MULTILINE)


def ignore_personal_configuration() -> None:
    """Gives the tests' git settings to every program that inherits this process's environment."""
    for name in [name for name in os.environ if name.startswith("GIT_") or "ASKPASS" in name]:
        del os.environ[name]
    os.environ.update({name: ENVIRONMENT[name] for name in ENVIRONMENT if name.startswith("GIT_")})
    settings = {
        "core.attributesFile": os.devnull,  # git reads both from ~/.config/git by default
        "core.excludesFile": os.devnull,
        "safe.directory": "*",  # in a container, the checkout may belong to another user
    }
    os.environ["GIT_CONFIG_PARAMETERS"] = " ".join(f"'{k}={v}'" for k, v in settings.items())


def environment_for(arguments: Sequence[str]) -> dict[str, str]:
    """The environment of a test's own git command. It may run inside a bare repository, and `init`
    uses the server's default, SHA-1, unless it names a format."""
    return ENVIRONMENT | BARE | (SHA1 if "init" in arguments else {})


def without_redirect_warning(output: str) -> str:
    return _REDIRECT_WARNING.sub("", output)


def git(
    *arguments: str,
    cwd: Path | None = None,
    check: bool = True,
    timeout_s: float = 60.0,
    environment: Mapping[str, str] | None = None,
    stdin: bytes | None = None,
) -> subprocess.CompletedProcess[str]:
    """Runs git; output as text (undecodable bytes survive as surrogates)."""
    process = subprocess.run(
        ["git", *arguments],
        cwd=cwd,
        env={**environment_for(arguments), **(environment or {})},
        input=None if stdin is None else stdin.decode(errors="surrogateescape"),
        capture_output=True,
        text=True,
        errors="surrogateescape",
        timeout=timeout_s,
        check=False,
    )
    if check and process.returncode != 0:
        raise AssertionError(
            f"git {' '.join(arguments)} exited {process.returncode}\n"
            f"{process.stdout}{process.stderr}"
        )
    process.stderr = without_redirect_warning(process.stderr)
    return process


def use_ref_files(git_dir: Path) -> None:
    """Converts a repository from reftable, for a test or an older program that needs ref files."""
    if (git_dir / "reftable").exists():
        git("--git-dir", str(git_dir), "refs", "migrate", "--ref-format=files")


def through_the_api(endpoint: str, token: str) -> dict[str, str]:
    """Environment of a git whose ssh is `quorepo transfer`, to the gRPC API of one node."""
    return {
        "GIT_SSH_COMMAND": shlex.join(
            [sys.executable, "-m", "quorepo", "--endpoint", endpoint, "transfer"]
        ),
        "QUOREPO_TOKEN": token,
        "PYTHONPATH": str(Path(__file__).parents[2]),
    }


class WorkTree:
    """A small non-bare repository to push from."""

    def __init__(self, path: Path, branch: str = "main", object_format: str = "sha1") -> None:
        self.path = path
        self._kind = branch, object_format
        options = f"--initial-branch={branch}", f"--object-format={object_format}"
        git("init", "--quiet", *options, str(path))

    def git(
        self,
        *arguments: str,
        check: bool = True,
        timeout_s: float = 60.0,
        environment: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        return git(
            *arguments, cwd=self.path, check=check, timeout_s=timeout_s, environment=environment
        )

    def commit(self, message: str, files: Mapping[str, str | bytes] | None = None) -> str:
        """Writes `files`, commits everything, returns the commit's id."""
        for name, content in (files or {"file.txt": message + "\n"}).items():
            target = self.path / name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content if isinstance(content, bytes) else content.encode())
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", f"--message={message}")
        return self.head()

    def fill(self, build: Callable[[WorkTree], object]) -> None:
        """Gives this new repository the history that `build` makes. `build` runs once for each
        process, branch and object format; later tests get a copy."""
        assert not any(self.path.glob(".git/objects/*/*")), "the repository is not new"
        shutil.copytree(_built(build, *self._kind).name, self.path, dirs_exist_ok=True)

    def head(self) -> str:
        with contextlib.suppress(OSError):  # a branch in a file of its own needs no process
            branch = (self.path / ".git/HEAD").read_text().removeprefix("ref: ").strip()
            if not (oid := (self.path / ".git" / branch).read_text().strip()).startswith("ref:"):
                return oid
        return self.git("rev-parse", "HEAD").stdout.strip()


@functools.cache
def _built(build: Callable[[WorkTree], object], *kind: str) -> tempfile.TemporaryDirectory[str]:
    folder = tempfile.TemporaryDirectory()
    atexit.register(folder.cleanup)
    build(WorkTree(Path(folder.name), *kind))
    return folder


def refs_of(url: str) -> dict[str, str]:
    """What `git ls-remote` shows, as name to id."""
    lines = git("ls-remote", url).stdout.splitlines()
    return {name: oid for oid, name in (line.split("\t") for line in lines)}


def refs_in(repository: Path, prefix: str = "refs") -> dict[str, str]:
    """The refs of a repository on this machine, without HEAD, as name to id."""
    form = "--format=%(refname) %(objectname)"
    lines = git("for-each-ref", form, prefix, cwd=repository).stdout.splitlines()
    return dict(line.split() for line in lines)


def clone(url: str, target: Path, *options: str) -> Path:
    """Clones and checks what came with `git fsck --full --strict`."""
    git(*_before(options), "clone", "--quiet", *_after(options), url, str(target))
    git("fsck", "--full", "--strict", "--no-progress", cwd=target)
    return target


def _before(options: tuple[str, ...]) -> list[str]:
    """`-c key=value` goes before the subcommand."""
    return [
        part
        for option in options
        if "=" in option and not option.startswith("-")
        for part in ("-c", option)
    ]


def _after(options: tuple[str, ...]) -> list[str]:
    return [option for option in options if option.startswith("-")]
